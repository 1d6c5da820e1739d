package io.gossip.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.gossip.v1.ClusterServiceGrpc;
import io.gossip.v1.ClusterServiceWatchNodeRequest;
import io.gossip.v1.ClusterServiceWatchNodeResponse;
import io.gossip.v1.KeyValueServiceDeleteRequest;
import io.gossip.v1.KeyValueServiceDeleteResponse;
import io.gossip.v1.KeyValueServiceGrpc;
import io.gossip.v1.SyncStatus;
import io.grpc.Server;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** A client that starts during an outage. The only node that responds is not in sync, and the other addresses are silent. */
@Timeout(120)
class ConnectionTest {
  private final AtomicInteger dials = new AtomicInteger();
  private Server survivor;
  private ServerSocket silent;

  @BeforeEach
  void start() throws IOException {
    silent = new ServerSocket(0, 50, InetAddress.getLoopbackAddress());
    survivor = NettyServerBuilder.forAddress(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0))
        .addService(new ClusterServiceGrpc.ClusterServiceImplBase() {
          @Override
          public void watchNode(ClusterServiceWatchNodeRequest request, StreamObserver<ClusterServiceWatchNodeResponse> responses) {
            dials.incrementAndGet();
            responses.onNext(ClusterServiceWatchNodeResponse.newBuilder().setNodeId("a").setIsReady(true)
                .setSyncStatus(SyncStatus.SYNC_STATUS_ISOLATED).setTimeout(Times.toMessage(Duration.ofHours(1))).build());
          }
        })
        .addService(new KeyValueServiceGrpc.KeyValueServiceImplBase() {
          @Override
          public void delete(KeyValueServiceDeleteRequest request, StreamObserver<KeyValueServiceDeleteResponse> responses) {
            responses.onNext(KeyValueServiceDeleteResponse.newBuilder().setFound(true).build());
            responses.onCompleted();
          }
        }).build().start();
  }

  @AfterEach
  void stop() throws IOException {
    survivor.shutdownNow();
    silent.close();
  }

  private GossipClient connectAfter(int silentAddresses, Duration timeout) {
    String addresses = ("127.0.0.1:" + silent.getLocalPort() + ",").repeat(silentAddresses) + "127.0.0.1:" + survivor.getPort();
    return GossipClient.builder().addresses(addresses.split(",")).timeout(timeout).build();
  }

  @Test
  void onlyTheFirstSilentAddressGetsTimeToLoadClasses() {
    try (var client = connectAfter(6, Duration.ofSeconds(29))) { // less than 5 s for each
      assertTrue(client.delete("key"));
    }
  }

  @Test
  void aDegradedNodeIsUsedOnceBothAddressesWereDialled() {
    try (var client = connectAfter(1, Duration.ofMinutes(1))) {
      assertTrue(client.delete("key"));
      assertEquals(1, dials.get());
    }
  }

  @Test
  void onlyARefusedStreamHasProvablyNotRun() {
    var reset = "RST_STREAM closed stream. HTTP/2 error code: ";
    assertFalse(GossipException.from(Status.UNAVAILABLE.withDescription(reset + "REFUSED_STREAM").asException()).mayHaveTakenEffect());
    assertTrue(GossipException.from(Status.UNAVAILABLE.withDescription(reset + "NO_ERROR").asException()).mayHaveTakenEffect());
  }

  @Test
  void springDoesNotTakeALostNodeForADisconnectedBrowser() {
    for (String problem : List.of("recvAddress(..) failed: Connection reset by peer", "Broken pipe")) {
      var lost = GossipException.from(Status.UNAVAILABLE.withDescription("io exception").withCause(new IOException(problem)).asException());
      var outage = new GossipException(Status.UNAVAILABLE, "no node is available: " + problem);
      var ofStub = lost.getStatus().withCause(lost).asRuntimeException();
      for (Throwable error : List.of(lost, lost.describe("a:1"), outage, ofStub)) {
        while (error.getCause() != null) {
          error = error.getCause();
        }
        assertFalse(error.getMessage().matches("(?i).*(connection reset|broken pipe).*"), error.getMessage());
      }
      assertTrue(lost.describe("a:1").getMessage().replace('-', ' ').contains(problem));
    }
  }

  @Test
  void theStreamOfAStubHidesABrokenConnectionFromSpringToo() throws IOException {
    var accepted = new CopyOnWriteArrayList<Socket>();
    try (var proxy = new ServerSocket(0, 50, InetAddress.getLoopbackAddress());
        var client = GossipClient.builder().addresses("127.0.0.1:" + proxy.getLocalPort()).build()) {
      runUntilClosed(() -> {
        while (!proxy.isClosed()) {
          var front = proxy.accept();
          var back = new Socket(InetAddress.getLoopbackAddress(), survivor.getPort());
          front.setSoLinger(true, 0); // so that closing it resets the connection
          accepted.add(front);
          runUntilClosed(() -> front.getInputStream().transferTo(back.getOutputStream()));
          runUntilClosed(() -> back.getInputStream().transferTo(front.getOutputStream()));
        }
      });
      var stream = ClusterServiceGrpc.newBlockingStub(client.channel()).watchNode(ClusterServiceWatchNodeRequest.getDefaultInstance());
      assertEquals("a", stream.next().getNodeId());
      for (var front : accepted) {
        front.close();
      }
      Throwable error = assertThrows(StatusRuntimeException.class, stream::hasNext);
      assertTrue(GossipException.from(error).getStatus().getCause().getMessage().contains("Connection reset"));
      while (error.getCause() != null) {
        error = error.getCause();
      }
      assertFalse(error.getMessage().matches("(?i).*(connection reset|broken pipe).*"), error.getMessage());
    }
  }

  private interface SocketWork {
    void run() throws IOException;
  }

  private static void runUntilClosed(SocketWork work) {
    Thread.startVirtualThread(() -> {
      try {
        work.run();
      } catch (IOException _) {
        // The test has closed a socket.
      }
    });
  }

  @Test
  void otherCausesAreKept() {
    var cause = new IOException("Connection refused");
    assertEquals(cause, GossipException.from(Status.UNAVAILABLE.withCause(cause).asException()).describe("a:1").getCause());
  }
}
