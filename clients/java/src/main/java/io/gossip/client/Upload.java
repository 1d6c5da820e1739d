package io.gossip.client;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Supplier;

/** A write with several requests. Its outcome is unknown from its start until its listener is closed. */
final class Upload<Q, R> extends SimpleForwardingClientCall<Q, R> {
  private final Calls calls;
  private final WriteConcern concern;
  private final Supplier<Deadline> waitDeadline;
  private final Executor executor; // of the listener
  private final Context context = Context.current();
  private final Context.CancellableContext waiting = context.withCancellation();
  private final AtomicLong batches = new AtomicLong();

  Upload(ClientCall<Q, R> call, Calls calls, WriteConcern concern, Supplier<Deadline> waitDeadline, Executor executor) {
    super(call);
    this.calls = calls;
    this.concern = concern;
    this.waitDeadline = waitDeadline;
    this.executor = executor;
  }

  @Override
  public void start(Listener<R> listener, Metadata headers) {
    concern.countUnknown(1);
    super.start(new SimpleForwardingClientCallListener<R>(listener) {
      private R response; // held back, because a caller takes it for the success of the write

      @Override
      public void onMessage(R message) {
        response = message;
      }

      @Override
      public void onClose(Status status, Metadata trailers) {
        GossipException error = status.isOk() ? null : explain(GossipException.from(status.asException(trailers)));
        var confirmed = calls.finishWrite(concern, response, error, CallOptions.DEFAULT.withDeadline(waitDeadline.get()), waiting);
        concern.countUnknown(-1);
        var _ = confirmed.whenCompleteAsync((_, failure) -> {
          waiting.close();
          if (failure != null) {
            var cause = GossipException.from(failure);
            listener.onClose(cause.getStatus().withCause(cause), cause.getTrailers());
            return;
          }
          if (response != null) {
            listener.onMessage(response);
          }
          listener.onClose(status, trailers);
        }, confirmed.isDone() ? Runnable::run : context.fixedContextExecutor(executor));
      }
    }, headers);
  }

  @Override
  public void sendMessage(Q message) {
    batches.incrementAndGet();
    super.sendMessage(message);
  }

  @Override
  public void cancel(String message, Throwable cause) {
    super.cancel(message, cause);
    waiting.cancel(cause);
  }

  /** If gRPC refuses a batch, nothing counts the earlier ones that the node has written. */
  private GossipException explain(GossipException error) {
    return batches.get() > 1 && error.reason().isEmpty() ? error.withEffect(true) : error;
  }
}
