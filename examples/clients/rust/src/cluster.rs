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

/// Deadline for one attempt at one node.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Deadline for a call, including all retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Initial backoff after all nodes have failed. It doubles with each further round of failures.
const PAUSE: Duration = Duration::from_millis(200);
/// Maximum backoff.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// A stream that stays up this long resets its backoff.
const STEADY: Duration = Duration::from_secs(5);

// --- error handling ---

/// The ErrorInfo that a node attached to an error. Without it, the error came from a proxy, another server or gRPC.
pub fn info(error: &Status) -> Option<ErrorInfo> {
    error
        .get_details_error_info()
        .filter(|info| info.domain == "gossip-grpc")
}

/// These reasons have no retry delay, because only another node can serve the call.
const ASK_ANOTHER: [&str; 2] = ["FOREIGN_CLUSTER", "NOT_IMPLEMENTED"];

/// Whether to retry a failed call on another node. If the error is not from a node, the call may have taken effect, so
/// only an idempotent call is retried.
fn tries_again(error: &Status, harmless: bool) -> bool {
    info(error).map_or(harmless, |info| {
        // A node sends a retry delay only if it has not applied the call. That also covers reasons of future versions.
        error.get_details_retry_info().is_some() || ASK_ANOTHER.contains(&info.reason.as_str())
    })
}

/// With these reasons no node will ever accept the request. All other errors may be temporary, because tokens,
/// permissions and versions change.
const WRONG_REQUEST: [&str; 2] = ["INVALID_ARGUMENT", "SESSION_LOST"];

/// Whether a watch, a subscription or a registration has failed permanently: its request is invalid, or the node closed
/// the stream because the instance was deregistered.
fn is_over(error: &Status) -> bool {
    error.code() == Code::Ok || info(error).is_some_and(|info| WRONG_REQUEST.contains(&info.reason.as_str()))
}

// --- the nodes ---

/// The cluster name from the first stream. It is sent with later calls, so that a foreign cluster rejects them.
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

/// A connection with TLS if GOSSIP_TLS_CA names a CA certificate, and with the token of GOSSIP_TOKEN.
fn connect(address: &str, cluster: ClusterName) -> Result<Connection, Box<dyn std::error::Error + Send + Sync>> {
    let mut endpoint = match std::env::var("GOSSIP_TLS_CA") {
        Ok(ca) => {
            let trusted = Certificate::from_pem(std::fs::read(ca)?);
            // With a cluster key, every node's certificate has the name gossip-grpc. A proxy's certificate has its own
            // name.
            let name = std::env::var("GOSSIP_TLS_NAME").unwrap_or("gossip-grpc".to_owned());
            let tls = ClientTlsConfig::new().ca_certificate(trusted).domain_name(name);
            Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?
        }
        Err(_) => Endpoint::from_shared(format!("http://{address}"))?,
    };
    endpoint = endpoint
        .connect_timeout(Duration::from_secs(2))
        // A watch can be idle for hours, so keepalive pings detect a dead host. Servers and proxies may close a
        // connection that pings more often.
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

/// A request that asks for an empty response after 20 idle seconds, because proxies close idle streams.
fn never_silent<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("gossip-max-silence", 20.into());
    request
}

/// A client of several nodes: it calls one of them, and fails over to the next.
pub struct Cluster {
    pub nodes: Arc<[Node]>,
    name: ClusterName,
    position: AtomicUsize,
    /// Whether the current node has responded.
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

    /// A client with the same nodes and connections that calls another node first.
    pub fn starting_at(&self, index: usize) -> Arc<Self> {
        Arc::new(Self {
            nodes: self.nodes.clone(),
            name: self.name.clone(),
            position: AtomicUsize::new(index % self.nodes.len()),
            answered: AtomicBool::new(false),
        })
    }

    /// The node that currently receives calls.
    pub fn current(&self) -> &Node {
        &self.nodes[self.position.load(Ordering::SeqCst)]
    }

    /// Fails over from a node, unless another task has done so already.
    fn leave(&self, failed: usize) {
        let next = (failed + 1) % self.nodes.len();
        let left = self
            .position
            .compare_exchange(failed, next, Ordering::SeqCst, Ordering::SeqCst);
        if left.is_ok() {
            self.answered.store(false, Ordering::SeqCst);
        }
    }

    /// Makes an idempotent call, and retries it on other nodes after retryable errors. Idempotent calls are reads; Add
    /// of a counter and Publish, if they have a request_id that stays the same; and writes of keys that have no other
    /// writer.
    pub async fn call<T>(&self, ask: impl AsyncFn(Node) -> Result<T, Status>) -> Result<T, Status> {
        self.call_all(ask, true).await
    }

    /// Makes a write that is not idempotent. After an error without info, it may or may not have taken effect.
    pub async fn call_once<T>(&self, ask: impl AsyncFn(Node) -> Result<T, Status>) -> Result<T, Status> {
        if !self.answered.load(Ordering::SeqCst) {
            // Find a live node with a read.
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

    /// A snapshot of the keys under a prefix, and then every change.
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
            ..Default::default()
        };
        self.follow(name, request)
    }

    /// The events of some topics from now on, or from a resume token.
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
            ..Default::default()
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

/// A request for a resumable stream.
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

/// The reason why a long-lived stream is not connected, if any.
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

/// A stream that reconnects and resumes after every error that is not permanent. The same node resumes without loss or
/// duplicates; another node sends RESET and a new snapshot. Dropping it ends it; the resume_token of a response can
/// resume it later.
pub struct Stream<R: Resumable> {
    name: String,
    cluster: Arc<Cluster>,
    request: R,
    node: usize,
    messages: Option<Streaming<R::Message>>,
    failures: usize,
    /// The time of this node's first response.
    first: Option<Instant>,
    problem: Problem,
}

impl<R: Resumable> Stream<R> {
    /// Waits for the next message.
    pub async fn next(&mut self) -> Result<R::Message, Status> {
        loop {
            let error = match self.receive().await {
                Ok(message) if message.encoded_len() == 0 => continue, // a keepalive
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
        message.ok_or_else(|| Status::ok("the node closed the stream"))
    }
}

/// Backs off with jitter, so that clients do not all reconnect to a recovered node at once.
pub async fn rest(failures: usize) {
    let wait = MAX_PAUSE.min(PAUSE * (1 << (failures.min(10) - 1)));
    sleep(wait.mul_f64(0.5 + fastrand::f64())).await;
}
