package io.gossip.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.protobuf.Message;
import io.gossip.v1.ClusterServiceGrpc;
import io.gossip.v1.ClusterServiceWaitForCopiesRequest;
import io.gossip.v1.ClusterServiceWaitForCopiesResponse;
import io.gossip.v1.ClusterServiceWatchNodeResponse;
import io.gossip.v1.CounterServiceGrpc;
import io.gossip.v1.DiscoveryServiceGrpc;
import io.gossip.v1.Dot;
import io.gossip.v1.EventServiceGrpc;
import io.gossip.v1.KeyValueServiceGrpc;
import io.gossip.v1.KeyValueServicePutManyRequest;
import io.gossip.v1.LockServiceGrpc;
import io.gossip.v1.Origin;
import io.gossip.v1.PutManyEntry;
import io.gossip.v1.Retry;
import io.gossip.v1.Session;
import io.gossip.v1.SetServiceGrpc;
import io.gossip.v1.SyncStatus;
import io.grpc.CallOptions;
import io.grpc.MethodDescriptor;
import io.grpc.Server;
import io.grpc.ServerMethodDefinition;
import io.grpc.ServerServiceDefinition;
import io.grpc.ServiceDescriptor;
import io.grpc.Status;
import io.grpc.StatusException;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.ServerCalls;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestFactory;
import org.junit.jupiter.api.Timeout;

/** Every write in the schema whose response has a session counts. The server answers any request, so a new method needs no case. */
@Timeout(120)
class WriteConcernTest {
  private static final List<ServiceDescriptor> SERVICES = List.of(ClusterServiceGrpc.getServiceDescriptor(),
      KeyValueServiceGrpc.getServiceDescriptor(), CounterServiceGrpc.getServiceDescriptor(), SetServiceGrpc.getServiceDescriptor(),
      DiscoveryServiceGrpc.getServiceDescriptor(), EventServiceGrpc.getServiceDescriptor(), LockServiceGrpc.getServiceDescriptor());
  private static final Session WRITTEN =
      Session.newBuilder().addDots(Dot.newBuilder().setOrigin(Origin.newBuilder().setNodeId("a").setGeneration(1)).setSequence(7)).build();

  private final List<List<Dot>> awaited = new CopyOnWriteArrayList<>();
  private volatile Status writeStatus = Status.OK;
  private volatile Status waitStatus = Status.OK;
  private Server node;
  private GossipClient client;

  @BeforeEach
  void start() throws IOException {
    var builder = NettyServerBuilder.forAddress(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0));
    for (var service : SERVICES) {
      var definition = ServerServiceDefinition.builder(service);
      service.getMethods().forEach(method -> definition.addMethod(serve(method)));
      builder.addService(definition.build());
    }
    node = builder.build().start();
    client = GossipClient.builder().addresses("127.0.0.1:" + node.getPort()).timeout(Duration.ofMinutes(1)).build();
  }

  @AfterEach
  void stop() {
    client.close();
    node.shutdownNow();
  }

  @SuppressWarnings("unchecked")
  private <Q, R> ServerMethodDefinition<Q, R> serve(MethodDescriptor<Q, R> method) {
    return ServerMethodDefinition.create(method, ServerCalls.asyncBidiStreamingCall(responses -> new StreamObserver<Q>() {
      private Q request;

      @Override
      public void onNext(Q next) {
        request = next;
      }

      @Override
      public void onError(Throwable error) {}

      @Override
      public void onCompleted() {
        Message response = findPrototype(method.getResponseMarshaller());
        if (response instanceof ClusterServiceWatchNodeResponse beat) {
          responses.onNext((R) beat.toBuilder().setNodeId("a").setIsReady(true).setSyncStatus(SyncStatus.SYNC_STATUS_IN_SYNC)
              .setTimeout(Times.toMessage(Duration.ofHours(1))).build());
          return;
        }
        if (request instanceof ClusterServiceWaitForCopiesRequest wait) {
          awaited.add(wait.getSession().getDotsList());
        } else {
          response = response.toBuilder().setField(response.getDescriptorForType().findFieldByName("session"), WRITTEN).build();
        }
        Status status = response instanceof ClusterServiceWaitForCopiesResponse ? waitStatus : writeStatus;
        if (status.isOk()) {
          responses.onNext((R) response);
          responses.onCompleted();
        } else {
          responses.onError(status.asException());
        }
      }
    }));
  }

  private static Message findPrototype(MethodDescriptor.Marshaller<?> marshaller) {
    return (Message) ((MethodDescriptor.PrototypeMarshaller<?>) marshaller).getMessagePrototype();
  }

  @SuppressWarnings("unchecked")
  private static <Q, R> void write(GossipClient view, MethodDescriptor<Q, R> method) {
    ClientCalls.blockingUnaryCall(view.channel(), method, CallOptions.DEFAULT, (Q) findPrototype(method.getRequestMarshaller()));
  }

  private static GossipException failWrite(GossipClient view, MethodDescriptor<?, ?> method) {
    return GossipException.from(assertThrows(RuntimeException.class, () -> write(view, method)));
  }

  @TestFactory
  Stream<DynamicTest> everyWriteCounts() {
    var writes = SERVICES.stream().flatMap(service -> service.getMethods().stream())
        .filter(method -> Calls.findRule(method) != Retry.RETRY_READ_ONLY && method.getType().serverSendsOneMessage())
        .filter(method -> findPrototype(method.getResponseMarshaller()).getDescriptorForType().findFieldByName("session") != null).toList();
    assertTrue(writes.containsAll(List.of(CounterServiceGrpc.getAddWindowMethod(), KeyValueServiceGrpc.getPutManyMethod())));
    return writes.stream().map(method -> DynamicTest.dynamicTest(method.getFullMethodName(), () -> checkWrite(method)));
  }

  private void checkWrite(MethodDescriptor<?, ?> method) {
    awaited.clear();
    waitStatus = Status.OK;
    writeStatus = Status.INVALID_ARGUMENT;
    var receipt = new Receipt();
    var request = client.withReceipt(receipt);
    assertFalse(failWrite(request, method).mayHaveTakenEffect());
    writeStatus = Status.OK;
    write(request, method);
    request.waitForCopies(1);
    write(client.withCopies(1), method);
    assertEquals(List.of(WRITTEN.getDotsList(), WRITTEN.getDotsList()), awaited);

    waitStatus = Status.INVALID_ARGUMENT;
    assertTrue(failWrite(client.withCopies(1), method).mayHaveTakenEffect());

    waitStatus = Status.OK;
    writeStatus = Status.INTERNAL;
    boolean wasSent = false;
    while (!wasSent) { // on a busy machine, a call may expire first
      wasSent = failWrite(request.withTimeout(Duration.ofMillis(300)), method).mayHaveTakenEffect();
    }
    writeStatus = Status.OK;
    write(request, method);
    assertEquals("SESSION_LOST", assertThrows(GossipException.class, () -> request.waitForCopies(1)).reason());
    var heir = client.withReceipt(new Receipt().add(receipt.session().orElseThrow()));
    assertEquals("SESSION_LOST", assertThrows(GossipException.class, () -> heir.waitForCopies(1)).reason());
  }

  @Test
  void aReceiptIsPartialOnlyOnceItHasForgottenAnOrigin() {
    Receipt blocks = new Receipt();
    Receipt origins = new Receipt();
    for (int number = 0; number <= 500; number++) {
      var dot = WRITTEN.getDots(0);
      blocks.add(Session.newBuilder().addDots(dot.toBuilder().setSequence(1 + 8192L * number)).build());
      origins.add(Session.newBuilder().addDots(dot.toBuilder().setOrigin(dot.getOrigin().toBuilder().setGeneration(1 + number))).build());
    }
    client.withReceipt(blocks).waitForCopies(1);
    assertEquals("SESSION_LOST", assertThrows(GossipException.class, () -> client.withReceipt(origins).waitForCopies(1)).reason());
  }

  @Test
  void anUploadMayHaveTakenEffectIfGrpcRefusesALaterBatch() throws Exception {
    var request = client.withReceipt(new Receipt());
    request.put("begun", "1");
    writeStatus = Status.RESOURCE_EXHAUSTED.withDescription("Received message larger than max (5000000 vs. 4194304)");
    var upload = KeyValueServiceGrpc.newBlockingV2Stub(request.channel()).putMany();
    var batch = KeyValueServicePutManyRequest.newBuilder().addEntries(PutManyEntry.newBuilder().setKey("row")).build();
    assertTrue(upload.write(batch));
    assertTrue(upload.write(batch));
    upload.halfClose();
    assertEquals("SESSION_LOST", assertThrows(GossipException.class, () -> request.waitForCopies(1)).reason()); // not read yet
    assertTrue(GossipException.from(assertThrows(StatusException.class, upload::read)).mayHaveTakenEffect());
    assertEquals("SESSION_LOST", assertThrows(GossipException.class, () -> request.waitForCopies(1)).reason());
  }

  @Test
  void aViewChecksItsDemandBeforeAnyWrite() {
    assertThrows(IllegalArgumentException.class, () -> client.withCopies(0));
    assertThrows(IllegalArgumentException.class, () -> client.withCopies(101));
  }
}
