package example.tour;

import com.google.protobuf.Any;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Message;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import io.gossip.v1.ClusterServiceGetStatusRequest;
import io.gossip.v1.ClusterServiceGrpc;
import io.gossip.v1.ClusterServiceGrpc.ClusterServiceBlockingStub;
import io.gossip.v1.CounterServiceGrpc;
import io.gossip.v1.CounterServiceGrpc.CounterServiceBlockingStub;
import io.gossip.v1.DiscoveryServiceGrpc;
import io.gossip.v1.DiscoveryServiceGrpc.DiscoveryServiceBlockingStub;
import io.gossip.v1.DiscoveryServiceHoldRequest;
import io.gossip.v1.DiscoveryServiceHoldResponse;
import io.gossip.v1.EventServiceGrpc;
import io.gossip.v1.EventServiceGrpc.EventServiceBlockingStub;
import io.gossip.v1.EventServiceSubscribeRequest;
import io.gossip.v1.EventServiceSubscribeResponse;
import io.gossip.v1.KeyValueServiceGrpc;
import io.gossip.v1.KeyValueServiceGrpc.KeyValueServiceBlockingStub;
import io.gossip.v1.KeyValueServiceWatchRequest;
import io.gossip.v1.KeyValueServiceWatchResponse;
import io.gossip.v1.Registration;
import io.gossip.v1.SetServiceGrpc;
import io.gossip.v1.SetServiceGrpc.SetServiceBlockingStub;
import io.grpc.Channel;
import io.grpc.ClientInterceptor;
import io.grpc.ClientInterceptors;
import io.grpc.Context;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.TlsChannelCredentials;
import io.grpc.stub.MetadataUtils;
import java.io.File;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.System.Logger.Level;
import io.grpc.ManagedChannel;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.StatusProto;
import java.time.Duration;
import java.util.Iterator;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.BiFunction;
import java.util.function.Function;

/** A client of several nodes: it calls one of them, and fails over to the next. Threads may share it. */
final class Cluster implements AutoCloseable {
  /** Deadline for one attempt at one node. */
  private static final Duration ATTEMPT_TIMEOUT = Duration.ofSeconds(5);

  /** Deadline for a call, including all retries. */
  private static final Duration CALL_TIMEOUT = Duration.ofSeconds(20);

  /** Initial backoff after all nodes have failed. It doubles with each further round of failures. */
  private static final long PAUSE_MILLIS = 200;

  /** Maximum backoff. */
  private static final long MAX_PAUSE_MILLIS = 2_000;

  /** A stream that stays up this long resets its backoff. */
  private static final Duration STEADY = Duration.ofSeconds(5);

  private static final System.Logger LOG = System.getLogger("gossip");

  // --- error handling ---

  /**
   * The ErrorInfo that a node attached to an error. Without it, the error came from a proxy, another server or gRPC.
   */
  static Optional<ErrorInfo> info(StatusRuntimeException error) {
    return detail(error, ErrorInfo.class).filter(info -> info.getDomain().equals("gossip-grpc"));
  }

  /** These reasons have no retry delay, because only another node can serve the call. */
  private static final Set<String> ASK_ANOTHER = Set.of("FOREIGN_CLUSTER", "NOT_IMPLEMENTED");

  /**
   * Whether to retry a failed call on another node. If the error is not from a node, the call may have taken effect, so
   * only an idempotent call is retried.
   */
  private static boolean triesAgain(StatusRuntimeException error, boolean harmless) {
    // A node sends a retry delay only if it has not applied the call. That also covers reasons of future versions.
    boolean hasRetryDelay = detail(error, RetryInfo.class).isPresent();
    return info(error).map(info -> hasRetryDelay || ASK_ANOTHER.contains(info.getReason())).orElse(harmless);
  }

  /**
   * With these reasons no node will ever accept the request. All other errors may be temporary, because tokens,
   * permissions and versions change.
   */
  private static final Set<String> WRONG_REQUEST = Set.of("INVALID_ARGUMENT", "SESSION_LOST");

  /** Whether a watch, a subscription or a registration has failed permanently, because its request is invalid. */
  private static boolean isOver(StatusRuntimeException error) {
    return info(error).filter(info -> WRONG_REQUEST.contains(info.getReason())).isPresent();
  }

  // --- the nodes ---

  private static Metadata.Key<String> key(String name) {
    return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
  }

  /** Sends this metadata with each call. */
  private static ClientInterceptor sending(String name, String value) {
    var sent = new Metadata();
    sent.put(key(name), value);
    return MetadataUtils.newAttachHeadersInterceptor(sent);
  }

  /** One node. Its stubs have a deadline, from the moment that they are asked for; those of streams have none. */
  static final class Node {
    final String address;
    private final ManagedChannel channel;
    private volatile Channel calls; // the channel, with the name of the cluster once that is known

    Node(String address) {
      this.address = address;
      this.channel =
          connect(address)
              // Otherwise gRPC goes through the proxy that the system property https.proxyHost names.
              .proxyDetector(target -> null)
              // A watch can be idle for hours, so keepalive pings detect a dead host. Servers and proxies may close a
              // connection that pings more often.
              .keepAliveTime(10, TimeUnit.SECONDS)
              .keepAliveTimeout(5, TimeUnit.SECONDS)
              .build();
      this.calls = channel;
    }

    /** Sends the cluster name from the first stream with later calls, so that a foreign cluster rejects them. */
    private synchronized void learnCluster(Metadata headers) {
      String name = headers.get(key("gossip-cluster"));
      if (name != null && calls == channel) {
        calls = ClientInterceptors.intercept(channel, sending("gossip-cluster", name));
      }
    }

    /** With TLS if GOSSIP_TLS_CA names a CA certificate, and with the token of GOSSIP_TOKEN. */
    private static ManagedChannelBuilder<?> connect(String address) {
      String ca = System.getenv("GOSSIP_TLS_CA");
      String token = System.getenv("GOSSIP_TOKEN");
      if (ca == null) {
        return Grpc.newChannelBuilder(address, InsecureChannelCredentials.create());
      }
      try {
        var trusted = TlsChannelCredentials.newBuilder().trustManager(new File(ca)).build();
        // With a cluster key, every node's certificate has the name gossip-grpc. A proxy's certificate has its own
        // name.
        String name = System.getenv().getOrDefault("GOSSIP_TLS_NAME", "gossip-grpc");
        var builder = Grpc.newChannelBuilder(address, trusted).overrideAuthority(name);
        if (token != null) {
          builder.intercept(sending("authorization", "Bearer " + token));
        }
        return builder;
      } catch (IOException error) {
        throw new UncheckedIOException(error);
      }
    }

    KeyValueServiceBlockingStub kv() {
      return KeyValueServiceGrpc.newBlockingStub(calls).withDeadlineAfter(ATTEMPT_TIMEOUT);
    }

    CounterServiceBlockingStub counter() {
      return CounterServiceGrpc.newBlockingStub(calls).withDeadlineAfter(ATTEMPT_TIMEOUT);
    }

    SetServiceBlockingStub set() {
      return SetServiceGrpc.newBlockingStub(calls).withDeadlineAfter(ATTEMPT_TIMEOUT);
    }

    EventServiceBlockingStub event() {
      return EventServiceGrpc.newBlockingStub(calls).withDeadlineAfter(ATTEMPT_TIMEOUT);
    }

    ClusterServiceBlockingStub cluster() {
      return ClusterServiceGrpc.newBlockingStub(calls).withDeadlineAfter(ATTEMPT_TIMEOUT);
    }

    DiscoveryServiceBlockingStub service() {
      return DiscoveryServiceGrpc.newBlockingStub(calls).withDeadlineAfter(ATTEMPT_TIMEOUT);
    }

    /** Resets gRPC's reconnect backoff, which grows to two minutes, so that the next call connects immediately. */
    void forgetBackoff() {
      channel.resetConnectBackoff();
    }
  }

  private final List<Node> nodes;
  private int position;
  private volatile boolean answered; // whether the current node has responded

  Cluster(List<Node> nodes) {
    this.nodes = nodes;
  }

  /** A client with the same nodes and connections that calls another node first. */
  Cluster startingAt(int index) {
    Cluster other = new Cluster(nodes);
    other.position = index % nodes.size();
    return other;
  }

  List<Node> nodes() {
    return nodes;
  }

  /** The node that currently receives calls. */
  synchronized Node current() {
    return nodes.get(position);
  }

  /** Fails over from a node, unless another thread has done so already. */
  private synchronized void leave(Node failed) {
    if (current() == failed) {
      position = (position + 1) % nodes.size();
      answered = false;
      current().forgetBackoff();
    }
  }

  /**
   * Makes an idempotent call, and retries it on other nodes after retryable errors. Idempotent calls are reads; Add of
   * a counter and Publish, if they have a request_id that stays the same; and writes of keys that have no other writer.
   */
  <T> T call(Function<Node, T> ask) {
    return call(ask, true);
  }

  /** Makes a write that is not idempotent. After an error without info, it may or may not have taken effect. */
  <T> T callOnce(Function<Node, T> ask) {
    if (!answered) { // find a live node with a read
      call(node -> node.cluster().getStatus(ClusterServiceGetStatusRequest.getDefaultInstance()));
    }
    return call(ask, false);
  }

  private <T> T call(Function<Node, T> ask, boolean harmless) {
    long end = System.nanoTime() + CALL_TIMEOUT.toNanos();
    for (int attempt = 1; ; attempt++) {
      Node node = current();
      try {
        T answer = ask.apply(node);
        answered = true;
        return answer;
      } catch (StatusRuntimeException error) {
        boolean again = triesAgain(error, harmless);
        if (again || info(error).isEmpty()) {
          leave(node);
        }
        if (!again || System.nanoTime() - end > 0) {
          throw error;
        }
      }
      if (attempt % nodes.size() == 0) {
        rest(attempt / nodes.size());
      }
    }
  }

  // --- long-lived streams ---

  /** Every change under a prefix, after a snapshot if the token is empty. */
  Stream<KeyValueServiceWatchResponse> watch(String prefix, String token, Session session) {
    KeyValueServiceWatchRequest.Builder request = KeyValueServiceWatchRequest.newBuilder().setPrefix(prefix);
    if (session != null) {
      request.setSession(session.token());
    }
    return new Stream<>(
        "watch of " + prefix,
        token,
        KeyValueServiceWatchResponse::getResumeToken,
        (channel, last) -> KeyValueServiceGrpc.newBlockingStub(channel).watch(request.setResumeToken(last).build()));
  }

  /** The events of some topics from now on, or from a resume token. */
  Stream<EventServiceSubscribeResponse> subscribe(List<String> topics, String token) {
    EventServiceSubscribeRequest.Builder request = EventServiceSubscribeRequest.newBuilder().addAllTopics(topics);
    return new Stream<>(
        "subscription",
        token,
        EventServiceSubscribeResponse::getResumeToken,
        (channel, last) -> EventServiceGrpc.newBlockingStub(channel).subscribe(request.setResumeToken(last).build()));
  }

  /** Keeps an instance of a service registered, at whichever node can be reached. Returns at once. */
  Stream<DiscoveryServiceHoldResponse> register(Registration instance) {
    DiscoveryServiceHoldRequest request = DiscoveryServiceHoldRequest.newBuilder().setRegistration(instance).build();
    Stream<DiscoveryServiceHoldResponse> registration =
        new Stream<>(
            "registration of " + instance.getService(),
            "",
            held -> "",
            (channel, last) -> DiscoveryServiceGrpc.newBlockingStub(channel).hold(request));
    Thread reader = new Thread(registration::readAll, registration.name);
    reader.setDaemon(true);
    reader.start();
    return registration;
  }

  @Override
  public void close() {
    nodes.forEach(node -> node.channel.shutdownNow());
  }

  /**
   * A stream that reconnects and resumes after every error that is not permanent, until it is closed. The same node
   * resumes without loss or duplicates; another node sends RESET and a new snapshot. The resume_token of a response can
   * resume it later.
   */
  final class Stream<T extends Message> implements AutoCloseable {
    private final String name;
    private final Function<T, String> tokenOf;
    private final BiFunction<Channel, String, Iterator<T>> begin;
    private final AtomicReference<Metadata> headers = new AtomicReference<>();
    private String token;
    private Node node;
    private Iterator<T> messages;
    private int failures;
    private long first; // the time of this node's first response; 0 before that
    private volatile Context.CancellableContext context;
    private volatile boolean closed;
    private volatile Exception problem = new IllegalStateException("no node has answered yet");

    private Stream(
        String name, String token, Function<T, String> tokenOf, BiFunction<Channel, String, Iterator<T>> begin) {
      this.name = name;
      this.token = token;
      this.tokenOf = tokenOf;
      this.begin = begin;
      open();
    }

    /** The reason why the stream is not connected, if any. */
    Optional<Exception> problem() {
      return Optional.ofNullable(problem);
    }

    /**
     * Waits for the next message.
     *
     * @throws NoSuchElementException the node closed the stream, because the instance was deregistered
     */
    T next() {
      while (true) {
        try {
          T message = messages.next();
          if (message.getSerializedSize() == 0) {
            continue; // a keepalive
          }
          if (first == 0) {
            nodes.forEach(each -> each.learnCluster(headers.get()));
            first = System.nanoTime();
            problem = null;
          }
          if (!tokenOf.apply(message).isEmpty()) {
            token = tokenOf.apply(message);
          }
          return message;
        } catch (StatusRuntimeException error) {
          if (closed || isOver(error)) {
            throw error;
          }
          Optional<ErrorInfo> info = info(error);
          if (info.isPresent() && info.get().getReason().equals("SLOW_WATCHER")) {
            token = info.get().getMetadataOrThrow("resume_token");
          } else {
            moveOn(error);
          }
        }
        context.cancel(null);
        open();
      }
    }

    /** Ends the call, which would otherwise run forever. */
    @Override
    public void close() {
      closed = true;
      context.cancel(null);
    }

    private void open() {
      node = current();
      first = 0;
      context = Context.current().withCancellation();
      Channel channel =
          ClientInterceptors.intercept(
              node.calls,
              // Proxies close idle streams, so this requests an empty response after 20 idle seconds.
              sending("gossip-max-silence", "20"),
              MetadataUtils.newCaptureMetadataInterceptor(headers, new AtomicReference<>()));
      context.run(() -> messages = begin.apply(channel, token));
      if (closed) {
        context.cancel(null);
      }
    }

    private void moveOn(StatusRuntimeException error) {
      leave(node);
      if (first != 0 && System.nanoTime() - first > STEADY.toNanos()) {
        failures = 0;
      }
      failures++;
      if (failures == nodes.size()) {
        LOG.log(Level.WARNING, "the {0} waits for a node: {1}", name, error.getMessage());
      }
      if (failures % nodes.size() == 0) {
        problem = error;
        rest(failures / nodes.size());
      }
    }

    private void readAll() {
      try {
        while (true) {
          next();
        }
      } catch (StatusRuntimeException | NoSuchElementException over) {
        problem = over;
        if (!closed) {
          LOG.log(Level.WARNING, "the {0} has ended: {1}", name, over.getMessage());
        }
      }
    }
  }

  /** The error detail of the given type, if the error has one. */
  static <T extends Message> Optional<T> detail(StatusRuntimeException error, Class<T> kind) {
    com.google.rpc.Status status = StatusProto.fromThrowable(error);
    for (Any packed : status == null ? List.<Any>of() : status.getDetailsList()) {
      if (packed.is(kind)) {
        try {
          return Optional.of(packed.unpack(kind));
        } catch (InvalidProtocolBufferException broken) {
          throw new IllegalStateException(broken);
        }
      }
    }
    return Optional.empty();
  }

  /** Backs off with jitter, so that clients do not all reconnect to a recovered node at once. */
  static void rest(int failures) {
    long wait = Math.min(PAUSE_MILLIS << Math.min(failures - 1, 10), MAX_PAUSE_MILLIS);
    try {
      Thread.sleep(wait / 2 + ThreadLocalRandom.current().nextLong(wait));
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
      throw new IllegalStateException(interrupted);
    }
  }
}
