package io.gossip.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.gossip.v1.Hold;
import io.gossip.v1.InstanceHold;
import io.grpc.Deadline;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * A held lock, which the client renews until {@link #close}. It is thread-safe.
 *
 * <p>A holder that cannot renew its lock loses it by its own clock, before anyone else can acquire it. A process can be paused just
 * after it has looked, so pass the hold to a {@link Transaction}, or its token to whatever else the lock protects.
 */
public final class HeldLock implements AutoCloseable {
  // The shares of the TTL for which a hold is valid despite clocks that drift, and after which it is renewed.
  static final double TRUSTED_SHARE = 0.99;
  static final double RENEWAL_SHARE = 1.0 / 3;
  static final long MAX_SLEEP_NANOS = MILLISECONDS.toNanos(250); // timers stall while the machine is suspended
  private static final long LONG_WAIT_NANOS = MILLISECONDS.toNanos(5000);

  /** Also asks the wall clock, because the monotonic one does not count a suspend. That can only shorten a hold. */
  record Stopwatch(long nanos, long millis) {
    Stopwatch() {
      this(System.nanoTime(), System.currentTimeMillis());
    }

    Stopwatch startLater(long delayNanos) {
      return new Stopwatch(nanos + delayNanos, millis + NANOSECONDS.toMillis(delayNanos));
    }

    long elapsedNanos() {
      return Math.max(System.nanoTime() - nanos, MILLISECONDS.toNanos(System.currentTimeMillis() - millis));
    }
  }

  private final Connection connection;
  private final LockClaim claim;
  private final Hold granted;
  private final Thread owner = Thread.currentThread();
  private final long grantedAt = System.nanoTime();
  private final AtomicBoolean hasKeptWaiter = new AtomicBoolean();
  private volatile Stopwatch sinceRenewal;
  private volatile Runnable stopRenewals = () -> {};
  private GossipException problem; // of the last renewal
  private String lossCause;
  private boolean isReleased;
  // Not the hold's own monitor, with which an application could stall the renewals of all holds.
  private final Object monitor = new Object();

  HeldLock(Connection connection, LockClaim claim, Hold granted, Stopwatch sinceRenewal) {
    this.connection = connection;
    this.claim = claim;
    this.granted = granted;
    this.sinceRenewal = sinceRenewal;
  }

  static HeldLock acquire(Connection connection, Calls calls, Duration timeout, String name, LockOptions options) {
    var claim = new LockClaim(connection, calls, timeout, name, options);
    try {
      return claim.acquire();
    } catch (GossipException error) {
      claim.withdraw();
      throw error;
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

  /** Which of a semaphore's places the hold has, from 0. The tokens of one place fence each other. */
  public int place() {
    return granted.getPlace();
  }

  /** The {@code hold} of a registration, whose instance is then listed only while this hold lasts. */
  public InstanceHold instanceHold() {
    return InstanceHold.newBuilder().setName(name()).setToken(token()).build();
  }

  /** Whether the hold is certainly still valid. Once this is false, it stays false. */
  public boolean isHeld() {
    return check() > 0;
  }

  /** Waits until the hold has ended, but no longer than a timeout. Returns whether it has. */
  public boolean awaitLoss(Duration timeout) throws InterruptedException {
    Deadline end = Times.after(timeout);
    synchronized (monitor) {
      while (isHeld() && !end.isExpired()) {
        NANOSECONDS.timedWait(monitor, Math.min(Math.min(check(), end.timeRemaining(NANOSECONDS)), MAX_SLEEP_NANOS));
      }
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
    synchronized (monitor) {
      if (isReleased) {
        return;
      }
      cause = isHeld() ? null : lossCause;
      isReleased = true;
      monitor.notifyAll();
    }
    stopRenewals.run();
    connection.lockWaiters.removeHold(this);
    claim.release(token());
    if (cause != null) {
      throw GossipException.aborted("LOCK_LOST", "the lock " + name() + " was lost: " + cause).withEffect(true); // the block has run
    }
  }

  /** Whether the current thread has acquired this hold, and would wait for it with another acquisition of this limit. */
  boolean excludesThisThread(int limit) {
    return owner.equals(Thread.currentThread()) && Math.min(granted.getLimit(), limit) <= 1 && isHeld();
  }

  /** Returns true once, when an acquisition of the same client has waited long for this hold. */
  boolean markLongWait(long waitingSinceNanos) {
    long now = System.nanoTime();
    return Math.min(now - waitingSinceNanos, now - grantedAt) >= LONG_WAIT_NANOS && isHeld() && !hasKeptWaiter.getAndSet(true);
  }

  void whenClosed(Runnable stopRenewals) {
    this.stopRenewals = stopRenewals;
  }

  Stopwatch sinceRenewal() {
    return sinceRenewal;
  }

  void recordRenewal(Stopwatch sinceSent, GossipException error) {
    synchronized (monitor) {
      if (error == null && isHeld()) {
        sinceRenewal = sinceSent;
      }
      problem = error;
      monitor.notifyAll();
    }
  }

  /** Returns the nanoseconds for which the hold is certainly valid. Once it has returned 0, it always does. */
  long check() {
    synchronized (monitor) {
      long left = share(TRUSTED_SHARE) - sinceRenewal.elapsedNanos();
      if (lossCause == null && connection.isClosed()) {
        lossCause = "the client is closed";
      } else if (lossCause == null && (left <= 0 || (problem != null && problem.reason().equals("LOCK_LOST")))) {
        lossCause = problem == null ? "this process was paused, or its renewal got no response" : problem.getMessage();
      }
      return isReleased || lossCause != null ? 0 : left;
    }
  }

  long share(double ofTtl) {
    return (long) (ofTtl * Times.toDuration(granted.getTtl()).toNanos());
  }
}
