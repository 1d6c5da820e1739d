package io.gossip.client;

import io.gossip.v1.Retry;
import io.grpc.Attributes;
import io.grpc.CallOptions;
import io.grpc.ClientInterceptor;
import io.grpc.ClientInterceptors;
import io.grpc.ClientStreamTracer;
import io.grpc.Context;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.StreamObserver;
import java.util.concurrent.CompletableFuture;

/** The attempts of one unary call. It needs no thread while it waits for a node or a response. */
final class RetriedCall<Q, R> {
  private final Connection connection;
  private final MethodDescriptor<Q, R> method;
  private final Q request;
  private final CallOptions options;
  private final Context context;
  private final boolean canRepeat;
  private final ClientInterceptor[] interceptors;
  private final CompletableFuture<R> result = new CompletableFuture<>();
  private volatile boolean isInDoubt;
  private int failures;

  RetriedCall(Connection connection, MethodDescriptor<Q, R> method, Q request, CallOptions options, Context context, boolean canRepeat,
      ClientInterceptor... interceptors) {
    this.connection = connection;
    this.method = method;
    this.request = request;
    this.options = options;
    this.context = context;
    this.canRepeat = canRepeat;
    this.interceptors = interceptors;
  }

  CompletableFuture<R> start() {
    findLink();
    return result;
  }

  private void findLink() {
    connection.whenLinked(options.getDeadline(), context, link -> new Attempt(link).send(), this::fail);
  }

  private void fail(GossipException error) {
    result.completeExceptionally(error.withEffect(isInDoubt));
  }

  private void onFailure(Link link, GossipException error, boolean wasSent) {
    isInDoubt = isInDoubt || (Calls.findRule(method) != Retry.RETRY_READ_ONLY && wasSent && error.leavesDoubt());
    connection.report(link, error);
    boolean isSafe = !error.reason().isEmpty() || canRepeat || !wasSent || error.isUnstarted();
    // Another member takes over from the deciding one. For other methods, such as Ping, an unreachable member is the result.
    boolean isResult = error.reason().equals("MEMBER_UNREACHABLE") && !method.getFullMethodName().matches(".*\\.(KeyValue|Lock)Service/.*");
    if (error.isPermanent() || !isSafe || isResult || context.isCancelled()) {
      fail(error.describe(link.address));
      return;
    }
    connection.afterBackoff(link, error, failures++, options.getDeadline(), context, () -> {
      if (options.getDeadline().isExpired()) {
        fail(error.describe(link.address));
      } else {
        findLink();
      }
    });
  }

  /** A call that can be repeated ends with its link. Any other call waits for its response at the old node. */
  private final class Attempt extends ClientStreamTracer.Factory implements StreamObserver<R> {
    private final Link link;
    private final Context.CancellableContext scope = context.withCancellation();
    private final Context.CancellationListener cancel = ended -> scope.cancel(null);
    private volatile boolean wasSent;
    private R response;

    Attempt(Link link) {
      this.link = link;
    }

    void send() {
      if (canRepeat) {
        link.inUse.addListener(cancel, Runnable::run);
      }
      var channel = ClientInterceptors.intercept(link.channel, interceptors);
      // gRPC may run a call's credentials on this executor, and they may block.
      var traced = options.withStreamTracerFactory(this).withExecutor(options.getCredentials() == null ? connection.waits.executor : connection.threads);
      try {
        scope.run(() -> ClientCalls.asyncUnaryCall(channel.newCall(method, traced), LockClaim.updateTimes(request, context), this));
      } catch (RuntimeException | Error error) { // nothing else would end the call
        release();
        fail(GossipException.from(error).describe(link.address));
      }
    }

    @Override
    public ClientStreamTracer newClientStreamTracer(ClientStreamTracer.StreamInfo info, Metadata headers) {
      if (info.isTransparentRetry()) { // a stopping node has refused the call unread, and gRPC tries a new connection
        wasSent = false;
      }
      return new ClientStreamTracer() {
        @Override
        public void streamCreated(Attributes transport, Metadata sent) {
          wasSent = true;
        }
      };
    }

    @Override
    public void onNext(R message) {
      response = message;
    }

    @Override
    public void onError(Throwable error) {
      release();
      onFailure(link, GossipException.from(error), wasSent);
    }

    @Override
    public void onCompleted() {
      if (response == null) {
        onError(new GossipException(Status.INTERNAL, "the call has ended without a response"));
        return;
      }
      release();
      result.complete(response);
    }

    private void release() {
      link.inUse.removeListener(cancel);
      scope.close();
    }
  }
}
