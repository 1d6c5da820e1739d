package io.gossip.client;

import static java.lang.System.Logger.Level.ERROR;
import static java.lang.System.Logger.Level.WARNING;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.protobuf.Message;
import io.gossip.v1.DiscoveryServiceHoldRequest;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;

/**
 * A stream that follows the client from node to node, and waits out any outage, until it or the client is closed.
 *
 * <p>Each stream has its own thread, so a slow listener delays no other stream. Whatever a listener throws is logged.
 */
public abstract class ResumingStream implements AutoCloseable {
  final Connection connection;
  private final String name;
  private final Context.CancellableContext open = Context.ROOT.withCancellation();
  private final Object lock = new Object();
  private final Watchdog watchdog = new Watchdog();
  private volatile Runnable wakeReader = () -> {};
  private boolean isReady;
  private volatile GossipException failure; // until the next response
  private final Consumer<GossipException> onDenied; // null if the stream waits for its permission instead
  private volatile GossipException denial;
  private boolean hasResponse; // in the current call

  ResumingStream(Connection connection, String name) {
    this(connection, name, null);
  }

  ResumingStream(Connection connection, String name, Consumer<GossipException> onDenied) {
    this.onDenied = onDenied;
    this.connection = connection;
    this.name = name;
  }

  /** Follows the stream at one node, by calling {@link #follow}. */
  abstract void followAt(Link link) throws InterruptedException;

  /** Runs about once a second while the node sends nothing. */
  void onIdle() {}

  /** Whether the current call must be replaced, although its link is still in use. Call {@link #wake} when that changes. */
  boolean isOutdated() {
    return false;
  }

  /**
   * Waits until a node has served the stream for the first time, however long that takes.
   *
   * @throws GossipException if the nodes reject the stream, or if it is closed
   */
  public void awaitReady() throws InterruptedException {
    awaitReady(Times.FOREVER);
  }

  /** Like {@link #awaitReady()}, but returns false after a timeout. */
  public boolean awaitReady(Duration timeout) throws InterruptedException {
    return awaitReady(Times.after(timeout));
  }

  private boolean awaitReady(Deadline deadline) throws InterruptedException {
    synchronized (lock) {
      while (!isReady && !deadline.isExpired()) {
        var error = failure;
        if (open.isCancelled() || (error != null && error.isPermanent())) {
          throw problem().orElseThrow().withEffect(false);
        }
        NANOSECONDS.timedWait(lock, deadline.timeRemaining(NANOSECONDS));
      }
      return isReady;
    }
  }

  /** Why no node serves the stream at the moment. */
  public Optional<GossipException> problem() {
    if (denial != null) {
      return Optional.of(denial);
    } else if (open.isCancelled()) {
      return Optional.of(new GossipException(Status.CANCELLED, "the " + name + " is closed"));
    }
    return connection.isUp() ? Optional.ofNullable(failure) : Optional.of(connection.problem());
  }

  /** Ends the stream. A listener that is running may still finish. */
  @Override
  public void close() {
    open.cancel(null);
    wake();
  }

  /** Starts the stream, and waits for a node's verdict. An outage is no error, so that a service can start during one. */
  final void start(Deadline deadline) {
    if (connection.isClosed()) {
      throw connection.problem();
    }
    connection.threads.execute(this::run);
    try {
      if (!awaitReady(deadline)) {
        Connection.LOG.log(WARNING, "no node has accepted the " + name + " yet; retrying in the background");
      }
    } catch (InterruptedException interrupted) {
      close();
      throw GossipException.afterInterrupt();
    } catch (GossipException rejection) {
      close();
      throw rejection;
    }
  }

  /** Waits until a condition holds, the stream is closed, or the time is over. Call {@link #wake} when the condition changes. */
  final void await(BooleanSupplier condition, Duration limit) throws InterruptedException {
    Deadline deadline = Times.after(limit);
    synchronized (lock) {
      while (!condition.getAsBoolean() && !open.isCancelled() && !deadline.isExpired()) {
        NANOSECONDS.timedWait(lock, deadline.timeRemaining(NANOSECONDS));
      }
    }
  }

  final void whenClosed(Runnable action) {
    open.addListener(ended -> action.run(), Runnable::run);
  }

  final void checkPermission() {
    if (denial != null) {
      throw denial.withEffect(false); // a copy with the caller's stack trace
    }
  }

  private boolean hasBeenReady() {
    synchronized (lock) {
      return isReady;
    }
  }

  final void markReady() {
    synchronized (lock) {
      isReady = true;
      lock.notifyAll();
    }
  }

  /** Runs the application's code, whose exception must not end the stream. */
  final void notifyListener(Runnable listener) {
    try {
      if (!open.isCancelled()) {
        listener.run();
      }
    } catch (Throwable error) { // other JVM languages throw checked exceptions from lambdas
      Connection.LOG.log(ERROR, "the listener of the " + name + " has failed", error);
    }
    Thread.interrupted(); // a listener that has restored this flag must not end the stream either
  }

  /** Returns a context for a call, which ends with this stream at the latest. */
  final Context.CancellableContext newCallContext() {
    return open.withCancellation();
  }

  /**
   * Makes a call, and passes on its responses. Throws its error, and leaves it to the caller to cancel the context.
   *
   * @return true if the node has completed the call, and false if the client has left the link or the call is outdated
   */
  final <Q, R extends Message> boolean follow(Link link, Context context, MethodDescriptor<Q, R> method, Q request, Consumer<R> onResponse)
      throws InterruptedException {
    Texts.check(request);
    BlockingQueue<Runnable> events = new LinkedBlockingQueue<>(); // bounded, because responses are requested one by one
    Runnable completed = () -> {};
    Context previous = context.attach();
    ClientCall<Q, R> call = link.channel.newCall(method, CallOptions.DEFAULT);
    context.detach(previous);
    call.start(new ClientCall.Listener<>() {
      @Override
      public void onMessage(R response) {
        events.add(() -> {
          failure = null;
          hasResponse = true;
          watchdog.onResponse(response);
          onResponse.accept(response);
          call.request(1);
        });
      }

      @Override
      public void onClose(Status status, Metadata trailers) {
        events.add(status.isOk() ? completed : () -> {
          throw new GossipException(status, trailers, false).describe(link.address);
        });
      }
    }, new Metadata());
    call.sendMessage(request);
    call.halfClose();
    call.request(1);

    watchdog.onOpen();
    wakeReader = () -> events.add(() -> {});
    Context.CancellationListener wakeUp = ended -> events.add(() -> {});
    link.inUse.addListener(wakeUp, Runnable::run);
    try {
      while (!link.inUse.isCancelled() && !isOutdated()) {
        Runnable event = events.poll(1, SECONDS);
        if (completed.equals(event)) {
          return true;
        } else if (event == null) {
          onIdle();
        } else {
          event.run();
        }
        try {
          watchdog.checkStream(link, method, event == null);
        } catch (GossipException stranded) {
          if (request instanceof DiscoveryServiceHoldRequest) { // ending that call at a slow node would remove the instance
            return false;
          }
          throw stranded;
        }
      }
      return false;
    } finally {
      link.inUse.removeListener(wakeUp);
      wakeReader = () -> {};
    }
  }

  private void run() {
    try {
      for (int failures = 0; !open.isCancelled() && !connection.isClosed(); ) {
        Link link = null;
        hasResponse = false;
        try {
          link = connection.awaitLink(Times.after(Duration.ofSeconds(1)));
          followAt(link);
        } catch (GossipException error) {
          // Only the denial of a new call means that nothing is left, because a call also ends if it loses a part.
          if (onDenied != null && !hasResponse && error.reason().equals("PERMISSION_DENIED") && hasBeenReady()) {
            denial = error;
            notifyListener(() -> onDenied.accept(error));
            return;
          }
          boolean isNew = failure == null || !failure.reason().equals(error.reason());
          failures = isNew ? 0 : failures + 1;
          failure = error;
          wake();
          if (link != null) {
            connection.report(link, error);
          }
          // Even a rejection is retried, because one node's access file may be out of date.
          if (isNew && error.isPermanent()) {
            Connection.LOG.log(WARNING, "the " + name + " was rejected: " + error.getMessage());
          }
          if (link != null || error.isPermanent()) {
            connection.awaitRetry(link, error, failures, Times.after(Times.FOREVER));
          }
        }
      }
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    } finally {
      close();
    }
  }

  final void wake() {
    wakeReader.run();
    synchronized (lock) {
      lock.notifyAll();
    }
  }
}
