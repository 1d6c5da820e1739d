pub mod gossip {
    tonic::include_proto!("gossip.v1");
}
use gossip::{key_value_service_client::KeyValueServiceClient, value::Kind, *};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let address = std::env::args().nth(1).ok_or("give a node's address")?;
    let mut kv = KeyValueServiceClient::connect(format!("http://{address}")).await?;
    let value = Some(Value { kind: Some(Kind::Text("hello".into())) });
    kv.put(KeyValueServicePutRequest { key: "greeting".into(), value, ..Default::default() }).await?;
    let response = kv.get(KeyValueServiceGetRequest { key: "greeting".into(), ..Default::default() }).await?;
    if let Some(Kind::Text(text)) = response.into_inner().entry.and_then(|entry| entry.value?.kind) {
        println!("{text}");
    }
    Ok(())
}
