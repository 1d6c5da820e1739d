import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.gson.Gson;
import com.sun.net.httpserver.*;
import io.gossip.v1.*;
import io.grpc.*;
import io.grpc.stub.*;
import java.io.*;
import java.net.InetSocketAddress;
import java.nio.file.*;
import java.util.*;
import java.util.concurrent.*;
import java.util.function.Consumer;

/** An HTTP service that registers itself, follows its flags and peers, counts its visits, and answers a query. */
public class Shop {
  static final String ADDRESS = System.getenv().getOrDefault("GOSSIP_ADDRESS", "gossip-grpc:7947");
  static final String TLS_DIR = System.getenv().getOrDefault("TLS_DIR", "/tls");
  static final String POD_IP = System.getenv().getOrDefault("POD_IP", "127.0.0.1");
  static final int PORT = Integer.parseInt(System.getenv().getOrDefault("PORT", "8080"));
  static final String TOKEN = System.getenv().getOrDefault("GOSSIP_TOKEN", "");
  static final String ZONE = System.getenv().getOrDefault("GOSSIP_ZONE", "");
  static final String CLIENT_ID = UUID.randomUUID().toString();

  static int connectTimeout = 5; // grows after a timeout, so that reconnects do not overload a slow node
  static volatile ManagedChannel current;
  static volatile Deadline failoverEnd; // null while a node is connected
  static volatile Map<String, String> flags; // null until they are loaded
  static volatile Collection<String> peers = List.of();

  /** Reads a stream, and completes `ended` if it fails. Nodes up to 0.5.0 do not implement WatchNode. */
  record Follower<T>(CompletableFuture<String> ended, Consumer<T> onResponse) implements StreamObserver<T> {
    public void onNext(T response) { onResponse.accept(response); }
    public void onCompleted() {}
    public void onError(Throwable error) {
      if (Status.fromThrowable(error).getCode() != Status.Code.UNIMPLEMENTED) ended.complete(error.toString());
    }
  }

  static ManagedChannel connect() throws IOException {
    var tls = TlsChannelCredentials.newBuilder().trustManager(new File(TLS_DIR, "ca.crt"));
    if (TOKEN.isEmpty()) tls.keyManager(new File(TLS_DIR, "client.crt"), new File(TLS_DIR, "client.key"));
    var headers = new Metadata();
    headers.put(Metadata.Key.of("gossip-prefer-in-sync", Metadata.ASCII_STRING_MARSHALLER), CLIENT_ID);
    if (!TOKEN.isEmpty()) headers.put(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER), "Bearer " + TOKEN);
    Map<String, ?> retries = new Gson().fromJson(Files.readString(Path.of("proto/service_config.json")), Map.class);
    return Grpc.newChannelBuilder(ADDRESS, tls.build()).overrideAuthority("gossip-grpc").proxyDetector(target -> null)
        .keepAliveTime(10, SECONDS).keepAliveTimeout(5, SECONDS) // detects a hung node
        .defaultServiceConfig(retries).intercept(MetadataUtils.newAttachHeadersInterceptor(headers)).build();
  }

  /** Completes once this process has its flags, from this node or an earlier one. */
  static CompletableFuture<Void> followFlags(ManagedChannel node, CompletableFuture<String> ended) {
    var loaded = new CompletableFuture<Void>();
    var snapshot = new ConcurrentHashMap<String, String>();
    var watch = KeyValueServiceWatchRequest.newBuilder().setPrefix("flags/").setReportSync(true).setAllowBatches(true);
    KeyValueServiceGrpc.newStub(node).watch(watch.build(), new Follower<>(ended, response -> {
      for (var event : response.getBatchCount() > 0 ? response.getBatchList() : List.of(response)) {
        if (event.hasEntry()) snapshot.put(event.getKey(), event.getEntry().getValue().getText());
        else snapshot.remove(event.getKey());
        if (event.getSync().getHasSynced()) flags = snapshot; // the snapshot is complete
      }
      if (flags != null) loaded.complete(null);
    }));
    return loaded;
  }

  /** Moves to a new connection once its node has accepted the registration. */
  static void moveTo(ManagedChannel node, CompletableFuture<String> ended) throws InterruptedException {
    var accepted = new CompletableFuture<Void>();
    var registration = Registration.newBuilder().setService("shop").setAddress(POD_IP).setPort(PORT);
    var hold = DiscoveryServiceHoldRequest.newBuilder().setRegistration(registration.setHolder(CLIENT_ID).setZone(ZONE));
    followFlags(node, ended).thenRun(() -> // requests arrive as soon as the instance is registered
        DiscoveryServiceGrpc.newStub(node).hold(hold.build(), new Follower<>(ended, response -> accepted.complete(null))));
    CompletableFuture.anyOf(accepted, ended).completeOnTimeout(null, connectTimeout, SECONDS).join();
    if (!accepted.isDone()) {
      if (ended.complete("timeout")) connectTimeout = Math.min(2 * connectTimeout, 60);
      node.shutdownNow();
      return;
    }
    connectTimeout = 5;
    failoverEnd = null;

    Collection<String> listed = ConcurrentHashMap.newKeySet();
    var watchPeers = DiscoveryServiceWatchRequest.newBuilder().setService("shop").setReportSync(true).setAllowDeltas(true);
    DiscoveryServiceGrpc.newStub(node).watch(watchPeers.build(), new Follower<>(ended, list -> {
      if (!list.getIsDelta() && list.getOffset() == 0) listed.clear();
      list.getRemovedList().forEach(peer -> listed.remove(peer.getAddress() + ":" + peer.getPort()));
      list.getInstancesList().forEach(peer -> listed.add(peer.getAddress() + ":" + peer.getPort()));
      if (list.getSync().getHasSynced() && !list.getHasMore()) peers = listed;
    }));
    var watchNode = ClusterServiceWatchNodeRequest.getDefaultInstance();
    ClusterServiceGrpc.newStub(node).watchNode(watchNode, new Follower<>(ended, state -> {
      if (state.getShouldReconnect()) ended.complete("connection age");
    }));
    var queries = QueryServiceGrpc.newStub(node);
    queries.respond(QueryServiceRespondRequest.newBuilder().setName("version").build(), new Follower<>(ended, response -> {
      if (!response.hasQuery()) return;
      var query = response.getQuery();
      var answer = QueryServiceAnswerRequest.newBuilder().setName(query.getName()).setId(query.getId())
          .setNodeId(query.getNodeId()).setPayload(Value.newBuilder().setText("java"));
      QueryServiceGrpc.newFutureStub(node).withDeadlineAfter(5, SECONDS).answer(answer.build());
    }));

    var previous = current;
    current = node;
    SECONDS.sleep(1); // lets the new registration replicate before the previous one ends
    previous.shutdownNow();
  }

  /** All attempts have the same request ID, so the visit counts once. Retries outlast a failover, but not an outage. */
  static void countVisit() throws InterruptedException {
    if (flags == null) throw Status.UNAVAILABLE.withDescription("the flags are not loaded yet").asRuntimeException();
    var request = CounterServiceAddRequest.newBuilder().setKey("visits").setAmount(1)
        .setRequestId(UUID.randomUUID().toString()).build();
    for (var deadline = Deadline.after(60, SECONDS); ; Thread.sleep(200)) {
      try {
        CounterServiceGrpc.newBlockingStub(current).withDeadlineAfter(5, SECONDS).add(request);
        return;
      } catch (StatusRuntimeException error) {
        var hasReason = error.getTrailers() != null && error.getTrailers().keys().contains("gossip-reason");
        var end = failoverEnd;
        if (end != null && end.isExpired()) throw error;
        if ((hasReason && error.getStatus().getCode() != Status.Code.UNAVAILABLE) || deadline.isExpired()) throw error;
      }
    }
  }

  static void serve(HttpExchange exchange) throws IOException {
    try {
      countVisit();
      var page = "banner=%s peers=%s\n".formatted(flags.getOrDefault("flags/banner", ""), String.join(",", peers));
      exchange.sendResponseHeaders(200, 0);
      exchange.getResponseBody().write(page.getBytes("UTF-8"));
    } catch (StatusRuntimeException | InterruptedException error) {
      exchange.sendResponseHeaders(503, 0);
      exchange.getResponseBody().write((error + "\n").getBytes("UTF-8"));
    }
    exchange.close();
  }

  public static void main(String[] args) throws Exception {
    current = connect();
    var server = HttpServer.create(new InetSocketAddress(POD_IP, PORT), 0);
    server.createContext("/", Shop::serve);
    server.setExecutor(Executors.newFixedThreadPool(16));
    server.start();
    for (; ; Thread.sleep(ThreadLocalRandom.current().nextLong(100, 500))) {
      var ended = new CompletableFuture<String>();
      moveTo(connect(), ended);
      System.err.println("reconnecting: " + ended.join());
      if (failoverEnd == null) failoverEnd = Deadline.after(10, SECONDS);
    }
  }
}
