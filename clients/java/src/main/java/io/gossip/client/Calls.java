package io.gossip.client;

import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.protobuf.Message;
import io.gossip.v1.ClusterServiceWaitForCopiesRequest;
import io.gossip.v1.Common;
import io.gossip.v1.KeyValueServiceApplyRequest;
import io.gossip.v1.Retry;
import io.grpc.Attributes;
import io.grpc.CallOptions;
import io.grpc.ClientInterceptor;
import io.grpc.ClientInterceptors;
import io.grpc.ClientStreamTracer;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.ProtoMethodDescriptorSupplier;
import io.grpc.stub.ClientCalls;
import java.util.UUID;

/** Makes unary calls, and retries them as far as the method's rule in the schema allows. */
final class Calls {
  private final Connection connection;
  private final boolean hasSeveralAddresses;
  private final OwnWrites ownWrites = new OwnWrites();

  Calls(Connection connection, boolean hasSeveralAddresses) {
    this.connection = connection;
    this.hasSeveralAddresses = hasSeveralAddresses;
  }

  /** Blocks until the call has succeeded, or cannot succeed before the deadline, which the options must have. */
  @SuppressWarnings("unchecked") // a message's builder builds the same type
  <Q, R> R call(MethodDescriptor<Q, R> method, Q given, CallOptions options, ClientInterceptor... interceptors) {
    Retry rule = method.getSchemaDescriptor() instanceof ProtoMethodDescriptorSupplier schema
        ? schema.getMethodDescriptor().getOptions().getExtension(Common.rule).getRetry()
        : Retry.RETRY_NEVER;
    if (rule == Retry.RETRY_NODE_LOCAL && hasSeveralAddresses) {
      throw new GossipException(Status.INVALID_ARGUMENT, method.getBareMethodName() + " acts on one node; create a client with only its address");
    }
    Deadline deadline = options.getDeadline();
    Q request = given;
    boolean canRepeat = rule == Retry.RETRY_READ_ONLY || rule == Retry.RETRY_IDEMPOTENT || rule == Retry.RETRY_WITH_REQUEST_ID;
    if (rule == Retry.RETRY_WITH_REQUEST_ID) {
      request = (Q) withRequestId((Message) given, deadline);
    } else if (given instanceof ClusterServiceWaitForCopiesRequest wait && !wait.hasSession()) {
      var session = ownWrites.toSession();
      canRepeat = session.isPresent(); // without a session, another node would vouch for other writes
      request = (Q) session.map(own -> wait.toBuilder().setSession(own).build()).orElse(wait);
    }

    boolean isInDoubt = false;
    try {
      for (int failures = 0; ; failures++) {
        Link link = connection.awaitLink(deadline);
        var attempt = new Attempt();
        try {
          R response = attempt.run(link, canRepeat, method, request, options, interceptors);
          ownWrites.record(method.getFullMethodName(), rule, response);
          return response;
        } catch (StatusRuntimeException failure) {
          GossipException error = GossipException.from(failure);
          isInDoubt |= rule != Retry.RETRY_READ_ONLY && attempt.wasSent && error.leavesDoubt();
          connection.report(link, error);
          if (request != given) {
            ownWrites.recordLoss(error);
          }
          boolean isSafe = !error.reason().isEmpty() || canRepeat || !attempt.wasSent;
          // For other methods, such as Ping, an unreachable member is the result.
          boolean isResult = error.reason().equals("MEMBER_UNREACHABLE") && !(request instanceof KeyValueServiceApplyRequest);
          if (error.isPermanent() || !isSafe || isResult || Context.current().isCancelled()) {
            throw error.describe(link.address);
          }
          connection.awaitRetry(link, error, failures, deadline);
          if (deadline.isExpired()) {
            throw error.describe(link.address);
          } else if (Thread.interrupted()) {
            throw new InterruptedException();
          }
        }
      }
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
      throw new GossipException(Status.CANCELLED, "the thread was interrupted").withEffect(isInDoubt);
    } catch (GossipException error) {
      throw error.withEffect(isInDoubt);
    }
  }

  /** Makes a request count once however often it is sent. The ID tells the nodes for how many seconds to remember it. */
  private static Message withRequestId(Message request, Deadline deadline) {
    var field = request.getDescriptorForType().findFieldByName("request_id");
    if (request.hasField(field)) {
      return request;
    }
    long seconds = Math.min(Math.max(deadline.timeRemaining(SECONDS), 0) + 1, 9999);
    return request.toBuilder().setField(field, "~" + seconds + "~" + UUID.randomUUID().toString().replace("-", "")).build();
  }

  private static final class Attempt extends ClientStreamTracer.Factory {
    volatile boolean wasSent;

    /** A call that can be repeated ends with its link. Any other call waits for its response at the old node. */
    <Q, R> R run(Link link, boolean canRepeat, MethodDescriptor<Q, R> method, Q request, CallOptions options, ClientInterceptor... interceptors) {
      try (var context = Context.current().withCancellation()) {
        Context.CancellationListener cancel = ended -> context.cancel(null);
        if (canRepeat) {
          link.inUse.addListener(cancel, Runnable::run);
        }
        Context previous = context.attach();
        try {
          var channel = ClientInterceptors.intercept(link.channel, interceptors);
          return ClientCalls.blockingUnaryCall(channel, method, options.withStreamTracerFactory(this), request);
        } finally {
          context.detach(previous);
          link.inUse.removeListener(cancel);
        }
      }
    }

    @Override
    public ClientStreamTracer newClientStreamTracer(ClientStreamTracer.StreamInfo info, Metadata headers) {
      return new ClientStreamTracer() {
        @Override
        public void streamCreated(Attributes transport, Metadata sent) {
          wasSent = true;
        }
      };
    }
  }
}
