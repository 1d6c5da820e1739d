package io.gossip.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.gossip.client.Link.Health;
import io.gossip.v1.ClusterServiceGrpc;
import io.gossip.v1.ClusterServiceWatchNodeRequest;
import io.gossip.v1.ClusterServiceWatchNodeResponse;
import io.gossip.v1.SyncStatus;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Grpc;
import io.grpc.LoadBalancerRegistry;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.NameResolverRegistry;
import io.grpc.Status;
import io.grpc.stub.MetadataUtils;
import io.grpc.stub.StreamObserver;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicReference;

/** The channel to one node, with that node's heartbeats. Another link to the same address may lead to another node. */
final class Link {
  /** From worst to best. A degraded node serves, but is partitioned or cannot write to its disk. */
  enum Health { DOWN, DEGRADED, GOOD }

  // New connections queue at a busy node, so a client that gave up early would only join the queue again.
  private static final Duration FIRST_HEARTBEAT_TIMEOUT = Duration.ofSeconds(20);
  private static final long MAX_PATIENCE_MILLIS = 15_000;
  private static final Metadata.Key<String> CLUSTER = key("gossip-cluster");

  final String address;
  final ManagedChannel channel;
  final Credentials.Identity identity;
  /** Is cancelled when the client stops using this link. */
  final Context.CancellableContext inUse = Context.ROOT.withCancellation();
  /** Whether the connection must be replaced soon, if only by another one to the same node. */
  volatile boolean isExpiring;
  /** Whether the node has rejected a request that another node may accept. */
  volatile boolean hasRejected;

  private final AtomicReference<Metadata> headers = new AtomicReference<>(new Metadata());
  private volatile ClusterServiceWatchNodeResponse heartbeat;
  private volatile Deadline silentAt;
  private volatile Deadline servedAt;
  private volatile boolean wasLeftUp;
  private volatile GossipException failure;

  /** Starts to connect. A node of another cluster than {@code cluster} rejects all calls, unless that is null. */
  Link(String address, Settings settings, Credentials.Identity identity, String cluster, Runnable onChange) {
    this.address = address;
    this.identity = identity;
    checkProviders();
    var metadata = new Metadata();
    metadata.put(key("gossip-client"), settings.introduce());
    if (!identity.token().isEmpty()) {
      metadata.put(key("authorization"), "Bearer " + identity.token());
    }
    if (cluster != null) {
      metadata.put(CLUSTER, cluster);
    }
    // If a name has several IP addresses, the next link should not lead to the same one.
    var shuffled = Map.of("loadBalancingConfig", List.of(Map.of("pick_first", Map.of("shuffleAddressList", true))));
    var builder = Grpc.newChannelBuilder("dns:///" + address.replace("%", "%25").replace("[", "%5B").replace("]", "%5D"), identity.buildTls())
        .disableServiceConfigLookUp()
        .defaultServiceConfig(shuffled)
        .proxyDetector(target -> null)
        .keepAliveTime(10, SECONDS)
        .keepAliveTimeout(5, SECONDS)
        .maxInboundMessageSize(16 << 20)
        .intercept(MetadataUtils.newAttachHeadersInterceptor(metadata), new Keepalives());
    if (settings.usesTls() && !settings.serverName().isEmpty()) {
      builder.overrideAuthority(settings.serverName());
    }
    channel = builder.build();
    silentAt = Times.after(FIRST_HEARTBEAT_TIMEOUT);
    var stub = ClusterServiceGrpc.newStub(channel).withInterceptors(MetadataUtils.newCaptureMetadataInterceptor(headers, new AtomicReference<>()));
    inUse.run(() -> stub.watchNode(ClusterServiceWatchNodeRequest.getDefaultInstance(), new Heartbeats(onChange)));
  }

  private static void checkProviders() {
    if (NameResolverRegistry.getDefaultRegistry().getProviderForScheme("dns") == null
        || LoadBalancerRegistry.getDefaultRegistry().getProvider("pick_first") == null) {
      throw new IllegalStateException("gRPC lacks its DNS resolver or its load balancer; a fat jar must merge the files in META-INF/services, "
          + "with ServicesResourceTransformer in Maven's Shade plugin, or mergeServiceFiles() in Gradle's Shadow plugin");
    }
  }

  private static Metadata.Key<String> key(String name) {
    return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
  }

  boolean isConnecting() {
    return heartbeat == null && failure == null && !silentAt.isExpired();
  }

  Health health() {
    var last = heartbeat;
    if (last == null || failure != null || silentAt.isExpired() || !last.getIsReady()) {
      return Health.DOWN;
    }
    return isConnected(last) && last.getDiskProblem().isEmpty() ? Health.GOOD : Health.DEGRADED;
  }

  private static boolean isConnected(ClusterServiceWatchNodeResponse report) {
    return report.getSyncStatus() == SyncStatus.SYNC_STATUS_IN_SYNC || report.getSyncStatus() == SyncStatus.SYNC_STATUS_CATCHING_UP;
  }

  boolean isInSync() {
    return health() != Health.DOWN && heartbeat.getSyncStatus() == SyncStatus.SYNC_STATUS_IN_SYNC;
  }

  /** Why the client would leave this node. */
  GossipException problem() {
    String cause = switch (health()) {
      case DOWN -> heartbeat == null || silentAt.isExpired() ? "the node does not respond" : "the node is starting or stopping";
      case DEGRADED -> heartbeat.getDiskProblem().isEmpty() ? "the node is partitioned from its cluster" : heartbeat.getDiskProblem();
      case GOOD -> hasRejected ? "the node has rejected a request" : "the connection is due for renewal";
    };
    if (heartbeat == null && failure != null && failure.reason().isEmpty() && failure.getMessage().contains(" closed ")) {
      return failure.describe(address + " has closed the connection; check that it is a running node's client port, and its TLS settings");
    }
    return (failure != null ? failure : new GossipException(Status.UNAVAILABLE, cause)).describe(address);
  }

  String nodeId() {
    return heartbeat.getNodeId();
  }

  String cluster() {
    return headers.get().get(CLUSTER);
  }

  /**
   * Whether the node has sent a heartbeat since a time, and was not partitioned. A node that was in that state when the client left it
   * counts too, because it sends no more heartbeats.
   */
  boolean hasServedUntil(Deadline time) {
    return wasLeftUp || (servedAt != null && !servedAt.isBefore(time));
  }

  /** Ends the heartbeats. Writes in flight and registrations keep the connection open until they end. */
  void retire() {
    if (health() != Health.DOWN && isConnected(heartbeat)) {
      wasLeftUp = true;
    }
    inUse.cancel(null);
    channel.shutdown();
  }

  private static final class Keepalives implements ClientInterceptor {
    private static final Metadata.Key<String> MAX_SILENCE = key("gossip-max-silence");

    @Override
    public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
      var metadata = new Metadata();
      metadata.put(MAX_SILENCE, String.valueOf(Watchdog.chooseKeepalive(method)));
      return MetadataUtils.newAttachHeadersInterceptor(metadata).interceptCall(method, options, next);
    }
  }

  private final class Heartbeats implements StreamObserver<ClusterServiceWatchNodeResponse> {
    private final Runnable onChange;
    private Deadline dueAt = Times.after(Duration.ZERO);
    private long patienceMillis;

    Heartbeats(Runnable onChange) {
      this.onChange = onChange;
    }

    @Override
    public void onNext(ClusterServiceWatchNodeResponse response) {
      // A late heartbeat shows an overload, to which a search for another node would only add.
      patienceMillis = Math.min(Math.max(patienceMillis / 2, -2 * dueAt.timeRemaining(MILLISECONDS)), MAX_PATIENCE_MILLIS);
      dueAt = Times.after(Times.toDuration(response.getTimeout()));
      silentAt = dueAt.offset(patienceMillis, MILLISECONDS);
      if (isConnected(response)) {
        servedAt = Times.after(Duration.ZERO);
      }
      heartbeat = response;
      if (response.getShouldReconnect()) {
        isExpiring = true;
      }
      onChange.run();
    }

    @Override
    public void onError(Throwable error) {
      failure = GossipException.from(error).withEffect(false);
      onChange.run();
    }

    @Override
    public void onCompleted() {
      onError(new GossipException(Status.UNAVAILABLE, "the node has ended its heartbeats"));
    }
  }
}
