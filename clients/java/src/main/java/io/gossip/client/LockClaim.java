package io.gossip.client;

import static java.lang.System.Logger.Level.WARNING;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.gossip.client.HeldLock.Stopwatch;
import io.gossip.v1.LockServiceGrpc;
import io.gossip.v1.LockServiceLockRequest;
import io.gossip.v1.LockServiceLockResponse;
import io.gossip.v1.LockServiceUnlockRequest;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Status;
import java.time.Duration;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.function.Supplier;

/** The calls that acquire and release one hold of a lock. They name the holder, because a grant's response can be lost. */
final class LockClaim {
  static final Duration RETRY_DELAY = Duration.ofMillis(100);
  private static final long MIN_ACQUISITION_INTERVAL_MILLIS = 250; // after an error
  private static final Duration MAX_CALL_WAIT = Duration.ofSeconds(10);
  // After the end of its wait, a caller waits this much longer for the last call, and then for the withdrawal.
  private static final long LAST_CALL_MARGIN_MILLIS = 800;
  private static final long WITHDRAWAL_MARGIN_MILLIS = 100;
  private static final long MAX_WITHDRAWAL_MILLIS = 1000;
  private static final Context.Key<Supplier<LockServiceLockRequest>> NEXT_ATTEMPT = Context.key("gossip-lock-request");

  private final Connection connection;
  private final Calls calls;
  private final Duration timeout;
  private final Duration ttl;
  private final LockServiceLockRequest request;
  private final long begunAt = System.nanoTime();
  private final Deadline giveUpAt;
  private final Deadline lastResponseAt;
  private boolean mayHold;

  LockClaim(Connection connection, Calls calls, Duration timeout, String name, LockOptions options) {
    this.connection = connection;
    this.calls = calls;
    this.timeout = timeout;
    ttl = options.ttl();
    request = LockServiceLockRequest.newBuilder().setName(name).setHolder(UUID.randomUUID().toString())
        .setTtl(Times.toMessage(ttl)).setValue(options.value()).setLimit(options.limit()).build();
    giveUpAt = Times.after(options.maxWait());
    lastResponseAt = options.maxWait().isZero() ? Times.after(timeout) : giveUpAt.offset(LAST_CALL_MARGIN_MILLIS, MILLISECONDS);
  }

  /** Follows the steps in lock.proto. */
  HeldLock acquire() {
    var holds = connection.lockWaiters.listHolds(request.getName());
    if (!giveUpAt.isExpired() && holds.stream().anyMatch(own -> own.excludesThisThread(request.getLimit()))) {
      throw GossipException.aborted("LOCK_HELD", "this thread already holds the lock " + request.getName()
          + ", and would wait for itself. Locks are not reentrant, so pass the hold on, or close it first");
    }
    try (var waiter = connection.lockWaiters.join(request.getName())) {
      waiter.awaitTurn(giveUpAt);
      waiter.awaitFirstTry(giveUpAt);
      return callUntilHeld(waiter);
    }
  }

  private HeldLock callUntilHeld(LockWaiters.Waiter waiter) {
    for (boolean hasWarned = false; ; ) {
      var sinceSent = new Stopwatch();
      long tryInterval = waiter.beginCall();
      try {
        var response = tryAcquire(tryInterval == 0 ? MAX_CALL_WAIT : Duration.ZERO);
        var waited = (long) (HeldLock.TRUSTED_SHARE * Times.toDuration(response.getWaited()).toNanos());
        var hold = new HeldLock(connection, this, response.getHold(), sinceSent.startLater(waited));
        if (hold.check() > hold.share(HeldLock.RENEWAL_SHARE)) { // a slow grant is repeated, which renews it
          hold.whenClosed(LockRenewals.start(connection, calls, timeout, hold));
          connection.lockWaiters.addHold(hold);
          return hold;
        } else if (lastResponseAt.isExpired()) {
          throw new GossipException(Status.DEADLINE_EXCEEDED, "the site grants the lock " + request.getName() + " too slowly for its TTL; raise the TTL");
        }
      } catch (GossipException error) {
        boolean isHeld = error.reason().equals("LOCK_HELD");
        boolean isCancelled = connection.isClosed() || Context.current().isCancelled() || Thread.currentThread().isInterrupted();
        if (isCancelled || !(isHeld || error.isOutage()) || giveUpAt.isExpired()) {
          throw error;
        } else if (isHeld && waiter.endFirstTry()) {
          continue;
        } else if (isHeld) {
          warnOfOwnHold();
        } else if (!hasWarned) {
          Connection.LOG.log(WARNING, "still trying to acquire the lock " + request.getName() + ": " + error.getMessage());
          hasWarned = true;
        }
        long pause = Math.max(tryInterval, MIN_ACQUISITION_INTERVAL_MILLIS) - NANOSECONDS.toMillis(sinceSent.elapsedNanos());
        Times.pause(Math.max(Math.min(pause, giveUpAt.timeRemaining(MILLISECONDS) + 1), 0));
      }
    }
  }

  private void warnOfOwnHold() {
    var oldest = connection.lockWaiters.listHolds(request.getName()).stream().filter(HeldLock::isHeld).findFirst();
    if (oldest.isPresent() && oldest.get().markLongWait(begunAt)) {
      Connection.LOG.log(WARNING, "still waiting for the lock " + request.getName() + ", which this client holds itself; locks are not reentrant");
    }
  }

  private LockServiceLockResponse tryAcquire(Duration callWait) {
    Deadline waitEnd = giveUpAt.minimum(Times.after(callWait));
    Deadline deadline = lastResponseAt.minimum(Times.forCall(timeout.plusNanos(Math.max(waitEnd.timeRemaining(NANOSECONDS), 0))));
    var context = Context.current().withValue(NEXT_ATTEMPT, () -> buildRequest(waitEnd));
    Context previous = context.attach();
    try {
      var response = calls.call(LockServiceGrpc.getLockMethod(), request, deadline, null);
      mayHold = true;
      return response;
    } catch (GossipException error) {
      mayHold |= error.mayHaveTakenEffect();
      throw error;
    } finally {
      context.detach(previous);
    }
  }

  /** Returns the request for a call's next attempt. A waiter that moves to another node keeps its turn only with its present age. */
  @SuppressWarnings("unchecked") // only a call of Lock has that context
  static <Q> Q updateTimes(Q request, Context context) {
    var next = NEXT_ATTEMPT.get(context);
    return next == null ? request : (Q) next.get();
  }

  private LockServiceLockRequest buildRequest(Deadline waitEnd) {
    var built = request.toBuilder().setAge(Times.toMessage(Duration.ofMillis(NANOSECONDS.toMillis(System.nanoTime() - begunAt))));
    if (!waitEnd.isExpired()) {
      built.setWait(Times.toMessage(Duration.ofMillis(waitEnd.timeRemaining(MILLISECONDS) + 1))).setKeepPlace(waitEnd.isBefore(giveUpAt));
    }
    return built.build();
  }

  /** Releases what a failed acquisition may have been granted. It waits briefly, because the process may be about to exit. */
  void withdraw() {
    if (mayHold) {
      long millis = Math.clamp(lastResponseAt.timeRemaining(MILLISECONDS) + WITHDRAWAL_MARGIN_MILLIS, 0, MAX_WITHDRAWAL_MILLIS);
      CompletableFuture.runAsync(() -> release(0), connection.threads).completeOnTimeout(null, millis, MILLISECONDS).join();
    }
  }

  /**
   * Returns after its first attempt. It repeats a failed one for as long as the hold could last. Another thread makes the calls,
   * because a shutdown interrupts or cancels the caller, and then closes the client.
   */
  void release(long token) {
    var attempted = new Semaphore(0);
    connection.threads.execute(() -> {
      try {
        tryRelease(token);
      } catch (GossipException error) {
        Connection.LOG.log(WARNING, "the lock " + request.getName() + " may stay held until its TTL ends: " + error.getMessage());
        connection.threads.execute(() -> keepReleasing(token, error));
      } finally {
        attempted.release();
      }
    });
    attempted.acquireUninterruptibly();
  }

  private void keepReleasing(long token, GossipException first) {
    Deadline holdEnd = Times.after(ttl);
    for (var last = first; last.isOutage() && !connection.isClosed() && !holdEnd.isExpired(); ) {
      try {
        Times.pause(RETRY_DELAY.toMillis());
        tryRelease(token);
        return;
      } catch (GossipException error) {
        last = error;
      }
    }
  }

  private void tryRelease(long token) {
    var unlock = LockServiceUnlockRequest.newBuilder().setName(request.getName()).setToken(token).setHolder(request.getHolder()).build();
    calls.call(LockServiceGrpc.getUnlockMethod(), unlock, Times.after(timeout).minimum(Times.after(ttl)), null);
  }
}
