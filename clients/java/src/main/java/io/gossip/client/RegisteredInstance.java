package io.gossip.client;

import static java.lang.System.Logger.Level.WARNING;
import static java.util.concurrent.TimeUnit.MILLISECONDS;

import io.gossip.v1.DiscoveryServiceGrpc;
import io.gossip.v1.DiscoveryServiceHoldRequest;
import io.gossip.v1.Registration;
import io.grpc.Context;
import io.grpc.Deadline;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.Stream;

/** An instance that stays registered until it is closed, the client is closed, or another client deregisters it. */
public final class RegisteredInstance extends ResumingStream {
  private static final Duration OVERLAP_PERIOD = Duration.ofSeconds(5);
  private static final long OVERLAP_POLL_MILLIS = 100;
  private static final int MAX_EARLIER_CALLS = 16;
  private static final Duration DRAIN_WAIT = Duration.ofSeconds(5);
  private static final Duration ACCEPT_WAIT = Duration.ofSeconds(2);

  private final Registration given;
  private volatile List<RegisteredInstance> earlier; // of the same instance, for example with other tags
  private DiscoveryServiceHoldRequest request;
  private volatile boolean shouldDrain;
  private volatile boolean isDrained;
  private final Deque<Context.CancellableContext> earlierCalls = new ArrayDeque<>(); // at nodes that the client has left

  RegisteredInstance(Connection connection, Registration registration, List<RegisteredInstance> earlier) {
    super(connection, "registration of " + registration.getService());
    this.earlier = earlier;
    whenClosed(() -> this.earlier = List.of());
    given = registration;
    boolean isUnique = registration.getHolder().isEmpty();
    var held = isUnique ? registration.toBuilder().setHolder(UUID.randomUUID().toString()).build() : registration;
    request = DiscoveryServiceHoldRequest.newBuilder().setRegistration(held).setReportSync(true).setIsHolderUnique(isUnique).build();
  }

  /** Whether another registration names the same instance, and neither has a holder of its own. Different IDs are different roles. */
  boolean isOf(Registration other) {
    return given.getHolder().isEmpty() && other.getHolder().isEmpty()
        && (given.getId().equals(other.getId()) || given.getId().isEmpty() || other.getId().isEmpty())
        && given.getService().equalsIgnoreCase(other.getService()) && given.getAddress().equals(other.getAddress()) && given.getPort() == other.getPort();
  }

  /** Like {@link #drain(Duration)}, with a wait of 5 seconds. */
  public void drain() {
    drain(DRAIN_WAIT);
  }

  /**
   * Hides the instance from lookups, and then waits for clients to notice. Call this before a graceful shutdown. In an outage, the
   * instance drains once a node is back. Does nothing after {@link #close}. To end a drain, register again.
   */
  public void drain(Duration wait) {
    if (wait.isNegative()) {
      throw new IllegalArgumentException("the wait must not be negative, but is " + wait);
    }
    drainAll(Stream.concat(earlier.stream(), Stream.of(this)).toList());
    try {
      await(() -> false, wait);
    } catch (InterruptedException interrupted) {
      throw GossipException.afterInterrupt();
    }
  }

  /** The registrations share one wait for the node, so that their number does not delay a shutdown in an outage. */
  static void drainAll(List<RegisteredInstance> drained) {
    for (var one : drained) {
      one.shouldDrain = true;
      one.wake();
    }
    long end = System.nanoTime() + ACCEPT_WAIT.toNanos();
    try {
      for (var one : drained) {
        one.await(() -> one.isDrained, Duration.ofNanos(Math.max(end - System.nanoTime(), 0)));
      }
    } catch (InterruptedException interrupted) {
      throw GossipException.afterInterrupt();
    }
  }

  @Override
  boolean isOutdated() {
    return shouldDrain && !request.getRegistration().getDraining();
  }

  /** Even an unanswered call outlasts its link, or its node could remove the instance before the new registration has arrived. */
  @Override
  void followAt(Link link) throws InterruptedException {
    if (isOutdated()) {
      request = request.toBuilder().setRegistration(request.getRegistration().toBuilder().setDraining(true)).build();
    }
    var call = newCallContext();
    var isAccepted = new AtomicBoolean();
    try {
      boolean isDeregistered = follow(link, call, DiscoveryServiceGrpc.getHoldMethod(), request, _ -> {
        if (!isAccepted.getAndSet(true) && !earlierCalls.isEmpty()) {
          endAfterOverlap(List.copyOf(earlierCalls), call, link, Times.after(OVERLAP_PERIOD));
        }
        isDrained = request.getRegistration().getDraining();
        markReady();
      });
      if (isDeregistered) {
        Connection.LOG.log(WARNING, "another client has deregistered the instance of " + request.getRegistration().getService());
        close();
      }
    } catch (GossipException error) {
      call.close();
      throw error;
    }
    earlierCalls.removeIf(Context::isCancelled);
    earlierCalls.add(call);
    if (earlierCalls.size() > MAX_EARLIER_CALLS) {
      earlierCalls.remove().close();
    }
  }

  /** A node that fails during the overlap may not have replicated the instance, so its call replaces nothing. */
  private static void endAfterOverlap(List<Context.CancellableContext> calls, Context successor, Link link, Deadline due) {
    if (successor.isCancelled()) {
      return;
    } else if (due.isExpired() && link.hasServedUntil(due)) {
      calls.forEach(Context.CancellableContext::close);
    } else {
      CompletableFuture.delayedExecutor(OVERLAP_POLL_MILLIS, MILLISECONDS, Runnable::run).execute(() -> endAfterOverlap(calls, successor, link, due));
    }
  }
}
