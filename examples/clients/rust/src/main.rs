//! An HTTP service that registers itself, follows its flags and peers, counts its visits, and answers a query.
use std::sync::{LazyLock, Mutex};
use std::{collections::HashMap, time::Duration};

use axum::{Router, http::StatusCode, routing::get};
use gossip::{cluster_service_client::*, counter_service_client::*, discovery_service_client::*};
use gossip::{key_value_service_client::*, query_service_client::*, value::Kind, *};
use tokio::time::{Instant, sleep, timeout};
use tokio::{net::TcpListener, task::JoinSet};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};
use uuid::Uuid;

pub mod gossip {
    tonic::include_proto!("gossip.v1");
}

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
const SECOND: Duration = Duration::from_secs(1);
static CLIENT_ID: LazyLock<Uuid> = LazyLock::new(Uuid::new_v4);
static CURRENT: LazyLock<Mutex<Channel>> = LazyLock::new(|| Mutex::new(connect().expect("invalid TLS files")));
static FLAGS: LazyLock<Mutex<HashMap<String, String>>> = LazyLock::new(Mutex::default);
static PEERS: Mutex<Vec<String>> = Mutex::new(Vec::new());

fn env(name: &str, default: &str) -> String {
    std::env::var(name).unwrap_or(default.into())
}

fn connect() -> Outcome<Channel> {
    let read = |name| std::fs::read(format!("{}/{name}", env("TLS_DIR", "/tls")));
    let tls = ClientTlsConfig::new().domain_name("gossip-grpc").ca_certificate(Certificate::from_pem(read("ca.crt")?));
    let endpoint = Channel::from_shared(format!("https://{}", env("GOSSIP_ADDRESS", "gossip-grpc:7947")))?
        .tls_config(tls.identity(Identity::from_pem(read("client.crt")?, read("client.key")?)).timeout(60 * SECOND))?
        .http2_keep_alive_interval(10 * SECOND) // detects a hung node
        .keep_alive_timeout(5 * SECOND);
    Ok(endpoint.connect_lazy())
}

fn prefer_in_sync<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("gossip-prefer-in-sync", CLIENT_ID.to_string().parse().unwrap());
    request
}

/// Moves to a new connection once its node has accepted the registration, and returns when a stream fails.
async fn use_next_node(registration: Registration, tasks: &mut JoinSet<Outcome>, wait: &mut Duration) -> Outcome {
    let node = connect()?;
    let request = prefer_in_sync(DiscoveryServiceHoldRequest { registration: Some(registration) });
    let accepted = timeout(*wait, DiscoveryServiceClient::new(node.clone()).hold(request)).await;
    // Wait longer after a timeout, so that reconnects do not overload a slow node.
    let mut hold = accepted.inspect_err(|_| *wait = (2 * *wait).min(60 * SECOND))??.into_inner();
    hold.message().await?;
    *wait = 5 * SECOND;
    let previous = std::mem::take(tasks);
    tasks.spawn(async move {
        while hold.message().await?.is_some() {}
        Ok(())
    });
    tasks.spawn(follow_node(ClusterServiceClient::new(node.clone())));
    tasks.spawn(answer_queries(QueryServiceClient::new(node.clone())));
    *CURRENT.lock().unwrap() = node.clone();
    sleep(SECOND).await; // lets the new registration replicate before the previous one ends
    drop(previous);
    tasks.spawn(follow_flags(KeyValueServiceClient::new(node.clone())));
    tasks.spawn(follow_peers(DiscoveryServiceClient::new(node)));
    while let Some(outcome) = tasks.join_next().await {
        outcome??;
    }
    Ok(())
}

async fn follow_node(mut client: ClusterServiceClient<Channel>) -> Outcome {
    // Nodes up to 0.5.0 do not implement WatchNode.
    let Ok(mut states) = client.watch_node(ClusterServiceWatchNodeRequest::default()).await else { return Ok(()) };
    while states.get_mut().message().await?.is_some_and(|state| !state.should_reconnect) {}
    Err("connection age".into())
}

async fn answer_queries(mut client: QueryServiceClient<Channel>) -> Outcome {
    let request = QueryServiceRespondRequest { name: "version".into(), ..Default::default() };
    let mut responses = client.respond(prefer_in_sync(request)).await?.into_inner();
    while let Some(response) = responses.message().await? {
        let Some(Query { name, id, node_id, .. }) = response.query else { continue };
        let payload = Some(Value { kind: Some(Kind::Text("rust".into())) });
        client.answer(QueryServiceAnswerRequest { name, id, node_id, payload, ..Default::default() }).await?;
    }
    Ok(())
}

async fn follow_flags(mut client: KeyValueServiceClient<Channel>) -> Outcome {
    let request = KeyValueServiceWatchRequest { prefix: "flags/".into(), report_sync: true, ..Default::default() };
    let mut events = client.watch(prefer_in_sync(request)).await?.into_inner();
    let (mut snapshot, mut is_complete) = (HashMap::new(), false);
    while let Some(event) = events.message().await? {
        match event.entry.and_then(|entry| entry.value?.kind) {
            Some(Kind::Text(text)) => snapshot.insert(event.key, text),
            _ => snapshot.remove(&event.key),
        };
        is_complete |= event.sync.is_some_and(|sync| sync.has_synced);
        if is_complete {
            FLAGS.lock().unwrap().clone_from(&snapshot);
        }
    }
    Ok(())
}

async fn follow_peers(mut client: DiscoveryServiceClient<Channel>) -> Outcome {
    let request = DiscoveryServiceWatchRequest { service: "shop".into(), report_sync: true, ..Default::default() };
    let mut lists = client.watch(prefer_in_sync(request)).await?.into_inner();
    while let Some(DiscoveryServiceWatchResponse { instances, sync, .. }) = lists.message().await? {
        if sync.is_some_and(|sync| sync.has_synced) {
            *PEERS.lock().unwrap() = instances.iter().map(|peer| format!("{}:{}", peer.address, peer.port)).collect();
        }
    }
    Ok(())
}

/// All attempts have the same request ID, so the visit counts once.
async fn serve_visit() -> (StatusCode, String) {
    let (request_id, deadline) = (Uuid::new_v4().to_string(), Instant::now() + 60 * SECOND);
    let request = CounterServiceAddRequest { key: "visits".into(), amount: 1, request_id, ..Default::default() };
    let counters = || CounterServiceClient::new(CURRENT.lock().unwrap().clone());
    let timed_out = |_| Err(tonic::Status::deadline_exceeded("timeout"));
    while let Err(error) = timeout(5 * SECOND, counters().add(request.clone())).await.unwrap_or_else(timed_out) {
        let is_rejected = error.code() != tonic::Code::Unavailable && error.metadata().contains_key("gossip-reason");
        if is_rejected || Instant::now() > deadline {
            return (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n"));
        }
        sleep(SECOND / 5).await;
    }
    let banner = FLAGS.lock().unwrap().get("flags/banner").cloned().unwrap_or_default();
    (StatusCode::OK, format!("banner={banner} peers={}\n", PEERS.lock().unwrap().join(",")))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    LazyLock::force(&CURRENT);
    let (address, port) = (env("POD_IP", "127.0.0.1"), env("PORT", "8080").parse::<u16>()?);
    let listener = TcpListener::bind((address.as_str(), port)).await?;
    tokio::spawn(axum::serve(listener, Router::new().route("/", get(serve_visit))).into_future());
    let registration = Registration { service: "shop".into(), address, port: port.into(), ..Default::default() };
    let (mut tasks, mut wait) = (JoinSet::new(), 5 * SECOND);
    loop {
        if let Err(cause) = use_next_node(registration.clone(), &mut tasks, &mut wait).await {
            eprintln!("reconnecting: {cause}");
        }
        sleep(Duration::from_millis(fastrand::u64(100..500))).await;
    }
}
