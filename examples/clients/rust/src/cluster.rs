use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use prost::Message;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorInfo, StatusExt};

use crate::gossip;
use crate::gossip::cluster_service_client::ClusterServiceClient;
use crate::gossip::counter_service_client::CounterServiceClient;
use crate::gossip::discovery_service_client::DiscoveryServiceClient;
use crate::gossip::event_service_client::EventServiceClient;
use crate::gossip::key_value_service_client::KeyValueServiceClient;
use crate::gossip::set_service_client::SetServiceClient;
use crate::gossip::{
    ClusterServiceGetStatusRequest, DiscoveryServiceHoldRequest, DiscoveryServiceHoldResponse,
    EventServiceSubscribeRequest, EventServiceSubscribeResponse, KeyValueServiceWatchRequest,
    KeyValueServiceWatchResponse,
};
use crate::session::Session;

/// What one node gets to answer in.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// What all nodes together get.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait when all nodes have failed; twice as long each time that they fail again ...
const PAUSE: Duration = Duration::from_millis(200);
/// ... but no longer than this.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// A stream that has run for so long begins with the first pause again.
const STEADY: Duration = Duration::from_secs(5);

// --- the rule: what follows from an error ---

/// What a node says of an error to programs. Without it no node has spoken, but a proxy, another server, or gRPC.
pub fn info(error: &Status) -> Option<ErrorInfo> {
    error
        .get_details_error_info()
        .filter(|info| info.domain == "gossip-grpc")
}

/// A node that gives one of these reasons has done nothing, and another one may do it.
const ASK_ANOTHER: [&str; 8] = [
    "NOT_READY",
    "STOPPING",
    "DISK_FAILED",
    "SESSION_BEHIND",
    "SESSION_LIMIT",
    "WATCH_LIMIT",
    "FOREIGN_CLUSTER",
    "NOT_IMPLEMENTED",
];

/// Whether a failed call goes to another node. If no node has spoken, nobody knows whether the call took effect. Then it
/// goes there only if twice does no harm.
fn tries_again(error: &Status, harmless: bool) -> bool {
    info(error).map_or(harmless, |info| ASK_ANOTHER.contains(&info.reason.as_str()))
}

/// A node that gives one of these reasons will never take the request. All others may pass: tokens, rights and versions
/// change.
const WRONG_REQUEST: [&str; 2] = ["INVALID_ARGUMENT", "SESSION_LOST"];

/// Whether a watch, a subscription or a registration has ended for good: a node says that the request is wrong, or has
/// ended the stream in order, since somebody has deregistered the instance.
fn is_over(error: &Status) -> bool {
    error.code() == Code::Ok || info(error).is_some_and(|info| WRONG_REQUEST.contains(&info.reason.as_str()))
}

// --- the nodes ---

/// What the first stream has said. It goes with later calls, so that another cluster that gets an address refuses them.
type ClusterName = Arc<OnceLock<MetadataValue<Ascii>>>;

/// Sends a token and the name of the cluster with each call, if there are any.
#[derive(Clone)]
pub struct Caller {
    token: Option<MetadataValue<Ascii>>,
    cluster: ClusterName,
}

impl Interceptor for Caller {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.token {
            request.metadata_mut().insert("authorization", token.clone());
        }
        if let Some(name) = self.cluster.get() {
            request.metadata_mut().insert("gossip-cluster", name.clone());
        }
        Ok(request)
    }
}

type Connection = InterceptedService<Channel, Caller>;

/// A connection with TLS if GOSSIP_TLS_CA names the authority's certificate, and with the token of GOSSIP_TOKEN.
fn connect(address: &str, cluster: ClusterName) -> Result<Connection, Box<dyn std::error::Error + Send + Sync>> {
    let mut endpoint = match std::env::var("GOSSIP_TLS_CA") {
        Ok(ca) => {
            let trusted = Certificate::from_pem(std::fs::read(ca)?);
            // With a cluster key each node has a certificate of the name gossip-grpc. A proxy's has another one.
            let name = std::env::var("GOSSIP_TLS_NAME").unwrap_or("gossip-grpc".to_owned());
            let tls = ClientTlsConfig::new().ca_certificate(trusted).domain_name(name);
            Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?
        }
        Err(_) => Endpoint::from_shared(format!("http://{address}"))?,
    };
    endpoint = endpoint
        .connect_timeout(Duration::from_secs(2))
        // A watcher may hear nothing for hours; this is how it learns that the node's host is gone. Servers and proxies may
        // end a connection whose pings come more often.
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(5));
    let token = match std::env::var("GOSSIP_TOKEN") {
        Ok(token) => Some(format!("Bearer {token}").parse()?),
        Err(_) => None,
    };
    Ok(InterceptedService::new(
        endpoint.connect_lazy(),
        Caller { token, cluster },
    ))
}

/// One node, with the clients of its services; all share one connection, and a copy is cheap.
#[derive(Clone)]
pub struct Node {
    pub index: usize,
    pub kv: KeyValueServiceClient<Connection>,
    pub counter: CounterServiceClient<Connection>,
    pub set: SetServiceClient<Connection>,
    pub event: EventServiceClient<Connection>,
    pub cluster: ClusterServiceClient<Connection>,
    pub service: DiscoveryServiceClient<Connection>,
}

impl Node {
    fn new(index: usize, address: &str, name: ClusterName) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        let channel = connect(address, name)?;
        Ok(Self {
            index,
            kv: KeyValueServiceClient::new(channel.clone()),
            counter: CounterServiceClient::new(channel.clone()),
            set: SetServiceClient::new(channel.clone()),
            event: EventServiceClient::new(channel.clone()),
            cluster: ClusterServiceClient::new(channel.clone()),
            service: DiscoveryServiceClient::new(channel),
        })
    }
}

/// A request with the deadline of one attempt.
pub fn timed<T>(message: T) -> Request<T> {
    within(ATTEMPT_TIMEOUT, message)
}

/// A request with a deadline.
pub fn within<T>(timeout: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// A request that asks for an empty response after 20 s of silence, since proxies end silent streams.
fn never_silent<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("gossip-max-silence", 20.into());
    request
}

/// A client of several nodes: it asks one of them, and moves on to the next when that one fails.
pub struct Cluster {
    pub nodes: Arc<[Node]>,
    name: ClusterName,
    position: AtomicUsize,
    /// Whether the current node has.
    answered: AtomicBool,
}

impl Cluster {
    pub fn new(addresses: &[String]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        let name = ClusterName::default();
        let nodes = addresses
            .iter()
            .enumerate()
            .map(|(index, address)| Node::new(index, address, name.clone()))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            nodes,
            name,
            position: AtomicUsize::new(0),
            answered: AtomicBool::new(false),
        })
    }

    /// The same nodes and connections, for one that asks another node first.
    pub fn starting_at(&self, index: usize) -> Arc<Self> {
        Arc::new(Self {
            nodes: self.nodes.clone(),
            name: self.name.clone(),
            position: AtomicUsize::new(index % self.nodes.len()),
            answered: AtomicBool::new(false),
        })
    }

    /// The node that is asked now.
    pub fn current(&self) -> &Node {
        &self.nodes[self.position.load(Ordering::SeqCst)]
    }

    /// Moves on from a node that failed, unless another task has done so already.
    fn leave(&self, failed: usize) {
        let next = (failed + 1) % self.nodes.len();
        let left = self
            .position
            .compare_exchange(failed, next, Ordering::SeqCst, Ordering::SeqCst);
        if left.is_ok() {
            self.answered.store(false, Ordering::SeqCst);
        }
    }

    /// Asks the current node, and others while it makes sense. For what does no harm if it is done twice: reads; Add of a
    /// counter and Publish, if they have a request_id that stays the same; and writes of keys that nobody else writes.
    pub async fn call<T>(&self, ask: impl AsyncFn(Node) -> Result<T, Status>) -> Result<T, Status> {
        self.call_all(ask, true).await
    }

    /// For all other writes. If its error has no info, nobody knows whether the write took effect.
    pub async fn call_once<T>(&self, ask: impl AsyncFn(Node) -> Result<T, Status>) -> Result<T, Status> {
        if !self.answered.load(Ordering::SeqCst) {
            // A read may look for a node that lives.
            self.call(async |mut node| node.cluster.get_status(timed(ClusterServiceGetStatusRequest {})).await)
                .await?;
        }
        self.call_all(ask, false).await
    }

    async fn call_all<T>(&self, ask: impl AsyncFn(Node) -> Result<T, Status>, harmless: bool) -> Result<T, Status> {
        let end = Instant::now() + CALL_TIMEOUT;
        for attempt in 1.. {
            let node = self.current().clone();
            let index = node.index;
            let error = match ask(node).await {
                Ok(answer) => {
                    self.answered.store(true, Ordering::SeqCst);
                    return Ok(answer);
                }
                Err(error) => error,
            };
            let again = tries_again(&error, harmless);
            if again || info(&error).is_none() {
                self.leave(index);
            }
            if !again || Instant::now() > end {
                return Err(error);
            }
            if attempt % self.nodes.len() == 0 {
                rest(attempt / self.nodes.len()).await;
            }
        }
        unreachable!()
    }

    /// What there is below a prefix and every change of it, for ever.
    pub fn watch(
        self: &Arc<Self>,
        prefix: String,
        resume_token: String,
        session: Option<Arc<Session>>,
    ) -> Stream<KeyValueServiceWatchRequest> {
        let session = session.map(|session| session.token());
        let name = format!("watch of {prefix}");
        let request = KeyValueServiceWatchRequest {
            prefix,
            resume_token,
            session,
        };
        self.follow(name, request)
    }

    /// The events of some topics that come from now on, or after a token, for ever.
    pub fn subscribe(
        self: &Arc<Self>,
        topics: Vec<String>,
        resume_token: String,
    ) -> Stream<EventServiceSubscribeRequest> {
        let request = EventServiceSubscribeRequest {
            topics,
            resume_token,
            ..Default::default()
        };
        self.follow("subscription".to_owned(), request)
    }

    /// Keeps an instance of a service registered until what it returns is dropped, at whichever node can be reached.
    pub fn register(self: &Arc<Self>, instance: gossip::Registration) -> Registration {
        let name = format!("registration of {}", instance.service);
        let request = DiscoveryServiceHoldRequest {
            registration: Some(instance),
        };
        let mut held = self.follow(name, request);
        Registration {
            problem: held.problem.clone(),
            task: tokio::spawn(async move {
                let error = loop {
                    if let Err(error) = held.next().await {
                        break error;
                    }
                };
                eprintln!("the {} has ended: {error}", held.name);
            }),
        }
    }

    fn follow<R: Resumable>(self: &Arc<Self>, name: String, request: R) -> Stream<R> {
        Stream {
            name,
            cluster: self.clone(),
            request,
            node: 0,
            messages: None,
            failures: 0,
            first: None,
            problem: Arc::new(Mutex::new(Some(Status::unavailable("no node has answered yet")))),
        }
    }
}

/// A request for a stream that can go on where it was.
pub trait Resumable: Clone {
    type Message: Message;

    async fn begin(self, node: Node) -> Result<Response<Streaming<Self::Message>>, Status>;
    fn token_of(message: &Self::Message) -> &str;
    fn resume_at(&mut self, token: &str);
}

impl Resumable for KeyValueServiceWatchRequest {
    type Message = KeyValueServiceWatchResponse;

    async fn begin(self, mut node: Node) -> Result<Response<Streaming<Self::Message>>, Status> {
        node.kv.watch(never_silent(self)).await
    }

    fn token_of(message: &Self::Message) -> &str {
        &message.resume_token
    }

    fn resume_at(&mut self, token: &str) {
        self.resume_token = token.to_owned();
    }
}

impl Resumable for EventServiceSubscribeRequest {
    type Message = EventServiceSubscribeResponse;

    async fn begin(self, mut node: Node) -> Result<Response<Streaming<Self::Message>>, Status> {
        node.event.subscribe(never_silent(self)).await
    }

    fn token_of(message: &Self::Message) -> &str {
        &message.resume_token
    }

    fn resume_at(&mut self, token: &str) {
        self.resume_token = token.to_owned();
    }
}

impl Resumable for DiscoveryServiceHoldRequest {
    type Message = DiscoveryServiceHoldResponse;

    async fn begin(self, mut node: Node) -> Result<Response<Streaming<Self::Message>>, Status> {
        node.service.hold(never_silent(self)).await
    }

    fn token_of(_: &Self::Message) -> &str {
        ""
    }

    fn resume_at(&mut self, _: &str) {}
}

/// What something that lasts waits for, if it does.
type Problem = Arc<Mutex<Option<Status>>>;

/// An instance of a service. It is registered until this is dropped.
pub struct Registration {
    problem: Problem,
    task: JoinHandle<()>,
}

impl Registration {
    /// Why the instance is not registered now, if it is not.
    pub fn problem(&self) -> Option<Status> {
        self.problem.lock().unwrap().clone()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A stream that goes on where it was, whatever interrupts it, until the rule says that it is over: at the same node
/// without loss or repeat; another one sends RESET and what it has. Dropping it ends it; the resume_token of what was
/// received resumes it later.
pub struct Stream<R: Resumable> {
    name: String,
    cluster: Arc<Cluster>,
    request: R,
    node: usize,
    messages: Option<Streaming<R::Message>>,
    failures: usize,
    /// When this node has sent something.
    first: Option<Instant>,
    problem: Problem,
}

impl<R: Resumable> Stream<R> {
    /// Waits for the next message.
    pub async fn next(&mut self) -> Result<R::Message, Status> {
        loop {
            let error = match self.receive().await {
                Ok(message) if message.encoded_len() == 0 => continue, // it only ends a silence
                Ok(message) => {
                    if self.first.is_none() {
                        self.first = Some(Instant::now());
                        self.waits_for(None);
                    }
                    let token = R::token_of(&message);
                    if !token.is_empty() {
                        self.request.resume_at(token);
                    }
                    return Ok(message);
                }
                Err(error) => error,
            };
            self.messages = None;
            if let Some(info) = info(&error).filter(|info| info.reason == "SLOW_WATCHER") {
                self.request
                    .resume_at(info.metadata.get("resume_token").map_or("", String::as_str));
                continue;
            }
            if is_over(&error) {
                self.waits_for(Some(&error));
                return Err(error);
            }
            self.cluster.leave(self.node);
            if self.first.take().is_some_and(|first| first.elapsed() > STEADY) {
                self.failures = 0;
            }
            self.failures += 1;
            if self.failures == self.cluster.nodes.len() {
                eprintln!("the {} waits for a node: {error}", self.name);
            }
            if self.failures.is_multiple_of(self.cluster.nodes.len()) {
                self.waits_for(Some(&error));
                rest(self.failures / self.cluster.nodes.len()).await;
            }
        }
    }

    fn waits_for(&self, problem: Option<&Status>) {
        *self.problem.lock().unwrap() = problem.cloned();
    }

    async fn receive(&mut self) -> Result<R::Message, Status> {
        let messages = match &mut self.messages {
            Some(messages) => messages,
            none => {
                let node = self.cluster.current().clone();
                self.node = node.index;
                let response = self.request.clone().begin(node).await?;
                if let Some(name) = response.metadata().get("gossip-cluster") {
                    self.cluster.name.get_or_init(|| name.clone());
                }
                none.insert(response.into_inner())
            }
        };
        let message = messages.message().await?;
        message.ok_or_else(|| Status::ok("the node has ended the stream in order"))
    }
}

/// Waits, not equally long for all clients, so that they do not all come at once to a node that is back.
pub async fn rest(failures: usize) {
    let wait = MAX_PAUSE.min(PAUSE * (1 << (failures.min(10) - 1)));
    sleep(wait.mul_f64(0.5 + fastrand::f64())).await;
}
