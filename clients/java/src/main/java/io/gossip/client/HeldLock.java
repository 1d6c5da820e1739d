package io.gossip.client;

import static io.gossip.client.LockClaim.RETRY_DELAY;
import static java.lang.System.Logger.Level.WARNING;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.gossip.v1.Hold;
import io.gossip.v1.LockServiceGrpc;
import io.gossip.v1.LockServiceLockRequest;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Status;
import java.time.Duration;

/**
 * A held lock, which a thread renews until {@link #close}. It is thread-safe.
 *
 * <p>A holder that cannot renew its lock loses it by its own clock, before anyone else can acquire it. A process can be paused just
 * after it has looked, so pass the hold to a {@link Transaction}, or its token to whatever else the lock protects.
 */
public final class HeldLock implements AutoCloseable {
  // The shares of the TTL for which a hold is valid despite clocks that drift, and after which it is renewed.
  private static final double TRUSTED_SHARE = 0.99;
  private static final double RENEWAL_SHARE = 1.0 / 3;
  private static final long MIN_RENEWAL_NANOS = MILLISECONDS.toNanos(50);
  private static final long MAX_SLEEP_NANOS = MILLISECONDS.toNanos(250); // timers stand still while the machine is suspended

  /** Also asks the wall clock, because the monotonic one does not count a suspend. That can only shorten a hold. */
  private record Stopwatch(long nanos, long millis) {
    Stopwatch() {
      this(System.nanoTime(), System.currentTimeMillis());
    }

    long elapsedNanos() {
      return Math.max(System.nanoTime() - nanos, MILLISECONDS.toNanos(System.currentTimeMillis() - millis));
    }
  }

  private final Connection connection;
  private final Calls calls;
  private final Duration timeout;
  private final LockClaim claim;
  private final Hold granted;
  private Stopwatch sinceSent; // the last request that has succeeded
  private GossipException problem; // of the last renewal
  private String lossCause;
  private boolean isReleased;

  private HeldLock(Connection connection, Calls calls, Duration timeout, LockClaim claim, Hold granted, Stopwatch sinceSent) {
    this.connection = connection;
    this.calls = calls;
    this.timeout = timeout;
    this.claim = claim;
    this.granted = granted;
    this.sinceSent = sinceSent;
  }

  static HeldLock acquire(Connection connection, Calls calls, Duration timeout, String name, LockOptions options) {
    var claim = new LockClaim(connection, calls, timeout, name, options);
    try {
      return awaitGrant(connection, calls, timeout, name, claim, Times.after(options.maxWait()));
    } catch (GossipException error) {
      claim.withdraw();
      throw error;
    }
  }

  private static HeldLock awaitGrant(Connection connection, Calls calls, Duration timeout, String name, LockClaim claim, Deadline giveUpAt) {
    for (boolean hasWarned = false, wasHeld = false; ; ) {
      var sinceSent = new Stopwatch();
      try {
        try {
          var hold = new HeldLock(connection, calls, timeout, claim, claim.tryAcquire(), sinceSent);
          if (hold.check() > hold.share(RENEWAL_SHARE)) { // a slow grant is repeated, which renews it
            connection.threads.execute(hold::renew);
            return hold;
          } else if (-giveUpAt.timeRemaining(NANOSECONDS) >= NANOSECONDS.convert(timeout)) {
            throw new GossipException(Status.DEADLINE_EXCEEDED, "the site grants the lock " + name + " too slowly for its TTL; raise the TTL");
          }
        } catch (GossipException error) {
          if (!error.reason().equals("LOCK_HELD") || giveUpAt.isExpired()) {
            throw error;
          }
          long token = Long.parseLong(error.metadata().get("token"));
          var poll = LockWatch.describePoll(name, token, giveUpAt.timeRemaining(MILLISECONDS) + 1);
          Hold seen = calls.call(LockServiceGrpc.getGetLockMethod(), poll, Times.forCall(timeout.plus(Times.toDuration(poll.getWait()))), null).getHold();
          if (wasHeld && seen.getToken() != token && sinceSent.elapsedNanos() < RETRY_DELAY.toNanos()) {
            Times.pause(RETRY_DELAY.toMillis()); // this node and the deciding member may disagree on the end of the hold
          }
          wasHeld = true;
        }
      } catch (GossipException error) {
        boolean isCancelled = connection.isClosed() || Context.current().isCancelled() || Thread.currentThread().isInterrupted();
        if (isCancelled || !error.isOutage() || giveUpAt.isExpired()) {
          throw error;
        } else if (!hasWarned) {
          Connection.LOG.log(WARNING, "still trying to acquire the lock " + name + ": " + error.getMessage());
        }
        hasWarned = true;
        Times.pause(RETRY_DELAY.toMillis());
      }
    }
  }

  /** The lock's name. */
  public String name() {
    return granted.getName();
  }

  /** The fencing token, which is greater than that of every earlier hold. */
  public long token() {
    return granted.getToken();
  }

  /** Whether the hold is certainly still valid. Once this is false, it stays false. */
  public boolean isHeld() {
    return check() > 0;
  }

  /** Waits until the hold has ended, but no longer than a timeout. Returns whether it has. */
  public synchronized boolean awaitLoss(Duration timeout) throws InterruptedException {
    Deadline end = Times.after(timeout);
    while (isHeld() && !end.isExpired()) {
      NANOSECONDS.timedWait(this, Math.min(Math.min(check(), end.timeRemaining(NANOSECONDS)), MAX_SLEEP_NANOS));
    }
    return !isHeld();
  }

  /**
   * Gives the lock up. If no node confirms that, a thread keeps trying until the TTL ends. A second call does nothing.
   *
   * @throws GossipException with the reason LOCK_LOST, if the hold has ended before
   */
  @Override
  public void close() {
    String cause;
    synchronized (this) {
      if (isReleased) {
        return;
      }
      cause = isHeld() ? null : lossCause;
      isReleased = true;
      notifyAll();
    }
    claim.release(token());
    if (cause != null) {
      throw GossipException.aborted("LOCK_LOST", "the lock " + name() + " was lost: " + cause).withEffect(true); // the block has run
    }
  }

  /** Retries any error until the hold ends. */
  private void renew() {
    var request = LockServiceLockRequest.newBuilder().setName(name()).setToken(token()).build();
    try {
      while (!awaitLoss(Duration.ofNanos(check() - share(TRUSTED_SHARE - RENEWAL_SHARE)))) {
        var started = new Stopwatch();
        try {
          calls.call(LockServiceGrpc.getLockMethod(), request, limitCall(Math.max(check() / 2, MIN_RENEWAL_NANOS)), null);
          recordRenewal(started, null);
        } catch (GossipException error) {
          recordRenewal(started, error);
          awaitLoss(RETRY_DELAY);
        }
      }
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
  }

  private synchronized void recordRenewal(Stopwatch started, GossipException error) {
    if (error == null && isHeld()) {
      sinceSent = started;
    }
    problem = error;
    notifyAll();
  }

  /** Returns the nanoseconds for which the hold is certainly valid. Once it has returned 0, it always does. */
  private synchronized long check() {
    long left = share(TRUSTED_SHARE) - sinceSent.elapsedNanos();
    if (lossCause == null && connection.isClosed()) {
      lossCause = "the client is closed";
    } else if (lossCause == null && (left <= 0 || (problem != null && problem.reason().equals("LOCK_LOST")))) {
      lossCause = problem == null ? "this process was paused, or its renewal got no response" : problem.getMessage();
    }
    return isReleased || lossCause != null ? 0 : left;
  }

  private long share(double ofTtl) {
    return (long) (ofTtl * Times.toDuration(granted.getTtl()).toNanos());
  }

  private Deadline limitCall(long nanos) {
    return Times.after(timeout).minimum(Deadline.after(nanos, NANOSECONDS));
  }
}
