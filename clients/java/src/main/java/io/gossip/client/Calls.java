package io.gossip.client;

import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.protobuf.DescriptorProtos.MethodOptions;
import com.google.protobuf.ExtensionLite;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Message;
import io.gossip.v1.ClusterServiceWaitForCopiesRequest;
import io.gossip.v1.Common;
import io.gossip.v1.KeyValueServiceApplyResponse;
import io.gossip.v1.MethodRule;
import io.gossip.v1.Retry;
import io.gossip.v1.Session;
import io.grpc.CallOptions;
import io.grpc.ClientInterceptor;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.protobuf.ProtoMethodDescriptorSupplier;
import java.util.Base64;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Semaphore;
import java.util.regex.Pattern;

/** Starts unary calls, and completes their requests as the method's rule in the schema requires. */
final class Calls {
  // This type selects the overload of getExtension that every protobuf-java has. Early 4.x versions lack the others.
  private static final ExtensionLite<MethodOptions, MethodRule> RULE = Common.rule;
  private static final Pattern DATA_METHOD = Pattern.compile("gossip\\.v1\\.(KeyValue|Counter|Set|Event)Service/(?!.*(Window|Hit|Limit)).*");

  private final Connection connection;
  private final boolean hasSeveralAddresses;

  Calls(Connection connection, boolean hasSeveralAddresses) {
    this.connection = connection;
    this.hasSeveralAddresses = hasSeveralAddresses;
  }

  static Retry findRule(MethodDescriptor<?, ?> method) {
    return method.getSchemaDescriptor() instanceof ProtoMethodDescriptorSupplier schema
        ? schema.getMethodDescriptor().getOptions().getExtension(RULE).getRetry()
        : Retry.RETRY_NEVER;
  }

  /** Blocks until the call has succeeded, or cannot succeed before the deadline. */
  <Q, R> R call(MethodDescriptor<Q, R> method, Q request, Deadline deadline, Receipt receipt) {
    if (Thread.currentThread().isInterrupted()) {
      throw GossipException.afterInterrupt();
    }
    try (var context = Context.current().withCancellation()) {
      var result = start(method, request, CallOptions.DEFAULT.withDeadline(deadline), context, receipt);
      // In the common ForkJoinPool, the future's own wait would run other tasks inside this call, with the caller's locks held.
      var ended = new Semaphore(0);
      var _ = result.whenComplete((_, _) -> ended.release());
      try {
        ended.acquire();
        return result.join();
      } catch (InterruptedException interrupted) {
        context.cancel(interrupted); // the call then ends at once, and knows whether it was sent
        ended.acquireUninterruptibly();
        boolean isInDoubt = result.handle((response, error) -> error == null || GossipException.from(error).mayHaveTakenEffect()).join();
        throw GossipException.afterInterrupt().withEffect(isInDoubt);
      } catch (CompletionException failure) {
        var error = GossipException.from(failure.getCause());
        throw error.withEffect(error.mayHaveTakenEffect()); // a copy with the caller's stack trace
      }
    }
  }

  /** Never blocks. The options must have a deadline. The result completes in a thread that must not run the application's code. */
  @SuppressWarnings("unchecked") // a message's builder builds the same type
  <Q, R> CompletableFuture<R> start(
      MethodDescriptor<Q, R> method, Q given, CallOptions options, Context context, Receipt receipt, ClientInterceptor... interceptors) {
    Retry rule = findRule(method);
    if (rule == Retry.RETRY_NODE_LOCAL && hasSeveralAddresses) {
      String problem = method.getBareMethodName() + " acts on one node; create a client with only its address";
      return CompletableFuture.failedFuture(new GossipException(Status.INVALID_ARGUMENT, problem));
    }
    try {
      Texts.check(given);
    } catch (GossipException invalid) {
      return CompletableFuture.failedFuture(invalid);
    }
    Q request = given;
    boolean canRepeat = rule == Retry.RETRY_READ_ONLY || rule == Retry.RETRY_IDEMPOTENT || rule == Retry.RETRY_WITH_REQUEST_ID;
    if (rule == Retry.RETRY_WITH_REQUEST_ID) {
      request = (Q) withRequestId((Message) given, options.getDeadline());
    }
    if (request instanceof Message message) { // also a write: a delete does nothing at a node that still lacks the key
      request = (Q) withSession(message, receipt);
    }
    if (request instanceof ClusterServiceWaitForCopiesRequest wait && !wait.hasSession()) {
      if (!wait.getAllWrites()) {
        String problem = "a wait for copies needs the receipt of its writes; make the writes and the wait with one view from withReceipt";
        return CompletableFuture.failedFuture(new GossipException(Status.INVALID_ARGUMENT, problem));
      }
      canRepeat = false; // another node would vouch for other writes
    }
    return new RetriedCall<>(connection, method, request, options, context, canRepeat, interceptors).start()
        .whenComplete((response, error) -> recordWrite(receipt, method, response));
  }

  /** Adds the writes of a receipt, which may be null, to a request that takes a session and has none. */
  static Message withSession(Message request, Receipt receipt) {
    var session = Optional.ofNullable(receipt).flatMap(Receipt::session);
    var field = request.getDescriptorForType().findFieldByName("session");
    return session.isEmpty() || field == null || request.hasField(field) ? request : request.toBuilder().setField(field, session.get()).build();
  }

  /** Adds a response to a receipt, which may be null, if it is that of a write. Hits and registrations are expendable. */
  static void recordWrite(Receipt receipt, MethodDescriptor<?, ?> method, Object response) {
    if (receipt == null || !(response instanceof Message message) || findRule(method) == Retry.RETRY_READ_ONLY
        || !DATA_METHOD.matcher(method.getFullMethodName()).matches()
        || (response instanceof KeyValueServiceApplyResponse applied && applied.hasConflict())) {
      return;
    }
    var field = message.getDescriptorForType().findFieldByName("session");
    if (field != null && message.getField(field) instanceof Session session) {
      receipt.add(session);
    }
  }

  /** Adds the batches that a failed PutMany has written to a receipt, which may be null. */
  static void recordPartialUpload(Receipt receipt, Status status, Metadata trailers) {
    if (receipt == null || status.isOk()) {
      return;
    }
    var details = GossipException.from(status.asException(trailers)).metadata();
    if (details.containsKey("written") && details.containsKey("session")) {
      try {
        receipt.add(Session.parseFrom(Base64.getUrlDecoder().decode(details.get("session"))));
      } catch (InvalidProtocolBufferException | IllegalArgumentException _) {
        // A malformed token must not hide the error.
      }
    }
  }

  /** Makes a request count once however often it is sent. The ID tells the nodes for how many seconds to remember it. */
  private static Message withRequestId(Message request, Deadline deadline) {
    var field = request.getDescriptorForType().findFieldByName("request_id");
    if (request.hasField(field)) {
      return request;
    }
    long seconds = Math.clamp(deadline.timeRemaining(SECONDS) + 1, 1, 9999);
    return request.toBuilder().setField(field, "~" + seconds + "~" + UUID.randomUUID().toString().replace("-", "")).build();
  }
}
