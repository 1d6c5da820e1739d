//! A node of chitchat for `bench/peers`: see the protocol in `bench/peers/nodes.py`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use chitchat::transport::UdpTransport;
use chitchat::{ChitchatConfig, ChitchatId, FailureDetectorConfig, ProtocolVersion, spawn_chitchat};
use tokio::io::{AsyncBufReadExt, BufReader};

#[tokio::main]
async fn main() {
    let mut arguments = std::env::args().skip(1);
    let name = arguments.next().expect("usage: chitchat-node NAME ADDRESS [SEED...]");
    let address: SocketAddr = arguments.next().expect("an address").parse().expect("HOST:PORT");
    // Peers ignore a restarted node unless it has a new generation.
    let generation = std::time::UNIX_EPOCH.elapsed().expect("a clock after 1970").as_secs();
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(name.clone(), generation, address),
        cluster_id: "bench".into(),
        gossip_interval: Duration::from_millis(200),
        listen_addr: address,
        seed_nodes: arguments.collect(),
        failure_detector_config: FailureDetectorConfig::default(),
        marked_for_deletion_grace_period: Duration::from_secs(3600),
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V1,
    };
    let server = spawn_chitchat(config, Vec::new(), &UdpTransport).await.expect("a free port"); // ends when dropped
    let node = server.chitchat();
    let mut live = {
        let state = node.lock().await;
        state.subscribe_event("", |event| println!("got {}", event.key)).forever();
        state.live_nodes_watcher()
    };
    println!("ready");
    tokio::spawn(async move {
        let mut known = BTreeSet::new();
        while live.changed().await.is_ok() {
            let now: BTreeSet<String> = live.borrow().keys().map(|id| id.node_id.to_string()).collect();
            now.difference(&known).for_each(|one| println!("up {one}"));
            known.difference(&now).for_each(|one| println!("dead {one}"));
            known = now;
        }
    });
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Ok(Some(key)) = lines.next_line().await {
        node.lock().await.self_node_state().set(key, "v");
    }
}
