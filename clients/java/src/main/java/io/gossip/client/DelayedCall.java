package io.gossip.client;

import com.google.protobuf.Message;
import io.grpc.Attributes;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.ForwardingClientCallListener;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.util.ArrayDeque;
import java.util.Queue;
import java.util.function.Consumer;

/** A streaming call that keeps its operations until the client has a node, as any grpc-java channel does. */
final class DelayedCall<Q, R> extends ClientCall<Q, R> {
  private final Connection connection;
  private final MethodDescriptor<Q, R> method;
  private final CallOptions options;
  private final Deadline deadline; // for finding a node
  private final WriteConcern concern;
  private final Context context = Context.current();
  private final Context.CancellableContext search = context.withCancellation();
  private final Queue<Consumer<ClientCall<Q, R>>> pending = new ArrayDeque<>();
  private volatile ClientCall<Q, R> call; // null until the client has a node
  private boolean hasFailed;

  DelayedCall(Connection connection, MethodDescriptor<Q, R> method, CallOptions options, Deadline deadline, WriteConcern concern) {
    this.connection = connection;
    this.method = method;
    this.options = options;
    this.deadline = deadline;
    this.concern = concern;
  }

  @Override
  public void start(Listener<R> listener, Metadata headers) {
    var explaining = new ForwardingClientCallListener.SimpleForwardingClientCallListener<R>(listener) {
      @Override
      public void onClose(Status status, Metadata trailers) {
        // As the cause, a GossipException keeps Spring from taking a broken connection for that of a browser.
        super.onClose(status.getCause() == null ? status : status.withCause(GossipException.from(status.asException(trailers))), trailers);
      }
    };
    connection.whenLinked(deadline, search, link -> context.run(() -> connect(link, explaining, headers)), error -> fail(listener, error));
  }

  /** The lock keeps an early {@code onReady} from finding the call not ready, after which no other one would come. */
  private synchronized void connect(Link link, Listener<R> listener, Metadata headers) {
    search.close();
    call = link.channel.newCall(method, options);
    try {
      call.start(listener, headers);
      while (!pending.isEmpty()) {
        pending.remove().accept(call);
      }
    } catch (RuntimeException misuse) { // the caller has returned, so the listener gets the error
      pending.clear();
      call.cancel(null, misuse);
    }
  }

  private void fail(Listener<R> listener, GossipException error) {
    search.close();
    synchronized (this) {
      hasFailed = true;
      pending.clear();
    }
    connection.chooseExecutor(options).execute(context.wrap(() -> listener.onClose(error.getStatus().withCause(error), error.getTrailers())));
  }

  private void submit(Consumer<ClientCall<Q, R>> operation) {
    synchronized (this) {
      if (call == null || !pending.isEmpty()) {
        if (!hasFailed) {
          pending.add(operation);
        }
        return;
      }
    }
    operation.accept(call);
  }

  @Override
  public void request(int messages) {
    submit(real -> real.request(messages));
  }

  @Override
  @SuppressWarnings("unchecked") // a message's builder builds the same type
  public void sendMessage(Q message) {
    Texts.check(message);
    Q request = message instanceof Message given ? (Q) concern.addSession(given) : message;
    submit(real -> real.sendMessage(request));
  }

  @Override
  public void setMessageCompression(boolean isEnabled) {
    submit(real -> real.setMessageCompression(isEnabled));
  }

  @Override
  public void halfClose() {
    submit(ClientCall::halfClose);
  }

  @Override
  public void cancel(String message, Throwable cause) {
    submit(real -> real.cancel(message, cause));
    search.cancel(cause);
  }

  @Override
  public synchronized boolean isReady() {
    return call != null && call.isReady();
  }

  @Override
  public synchronized Attributes getAttributes() {
    return call == null ? Attributes.EMPTY : call.getAttributes();
  }
}
