package io.gossip.client;

import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.protobuf.DescriptorProtos.MethodOptions;
import com.google.protobuf.ExtensionLite;
import com.google.protobuf.Message;
import io.gossip.v1.ClusterServiceGrpc;
import io.gossip.v1.ClusterServiceWaitForCopiesRequest;
import io.gossip.v1.Common;
import io.gossip.v1.MethodRule;
import io.gossip.v1.Retry;
import io.grpc.CallOptions;
import io.grpc.ClientInterceptor;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.protobuf.ProtoMethodDescriptorSupplier;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Semaphore;

/** Starts unary calls, and completes their requests as the method's rule in the schema requires. */
final class Calls {
  // This type selects the overload of getExtension that every protobuf-java has. Early 4.x versions lack the others.
  private static final ExtensionLite<MethodOptions, MethodRule> RULE = Common.rule;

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
  <Q, R> R call(MethodDescriptor<Q, R> method, Q request, Deadline deadline, WriteConcern concern) {
    if (Thread.currentThread().isInterrupted()) {
      throw GossipException.afterInterrupt();
    }
    try (var context = Context.current().withCancellation()) {
      var result = start(method, request, CallOptions.DEFAULT.withDeadline(deadline), context, concern);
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
      MethodDescriptor<Q, R> method, Q given, CallOptions options, Context context, WriteConcern ofView, ClientInterceptor... interceptors) {
    WriteConcern concern = Objects.requireNonNullElse(ofView, WriteConcern.NONE);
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
    if (request instanceof Message message) { // also a write: it must replace the values that the receipt covers
      request = (Q) concern.addSession(message);
    }
    if (request instanceof ClusterServiceWaitForCopiesRequest wait && wait.getSession().getIsPartial()) { // a node of release 0.12.0 would confirm it
      return CompletableFuture.failedFuture(WriteConcern.describeUnknownWrite());
    }
    if (request instanceof ClusterServiceWaitForCopiesRequest wait && !wait.hasSession()) {
      if (!wait.getAllWrites()) {
        String problem = "a wait for copies needs the receipt of its writes; make the writes and the wait with one view from withReceipt";
        return CompletableFuture.failedFuture(new GossipException(Status.INVALID_ARGUMENT, problem));
      }
      canRepeat = false; // another node would vouch for other writes
    }
    CompletableFuture<R> result = new RetriedCall<>(connection, method, request, options, context, canRepeat, interceptors).start();
    if (!WriteConcern.isProvable(method)) {
      return result;
    }
    return result.handle((_, error) -> error == null ? null : GossipException.from(error))
        .thenCompose(error -> finishWrite(concern, error == null ? result.join() : null, error, options, context));
  }

  /** Records the response or the error of a provable write, and returns the outcome of the whole call, with its wait for copies. */
  <R> CompletableFuture<R> finishWrite(WriteConcern concern, R response, GossipException error, CallOptions options, Context context) {
    CompletableFuture<R> outcome = error == null ? CompletableFuture.completedFuture(response) : CompletableFuture.failedFuture(error);
    return concern.recordWrite(response, error)
        .map(wait -> start(ClusterServiceGrpc.getWaitForCopiesMethod(), wait, options, context, null).exceptionally(failure -> {
          throw GossipException.from(failure).describe("the write was applied, but its wait for copies has failed").withEffect(true);
        }).thenCompose(_ -> outcome))
        .orElse(outcome);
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
