package io.gossip.client;

import static java.lang.System.Logger.Level.WARNING;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.gossip.v1.Hold;
import io.gossip.v1.LockServiceGrpc;
import io.gossip.v1.LockServiceLockRequest;
import io.gossip.v1.LockServiceUnlockRequest;
import io.grpc.Deadline;
import java.time.Duration;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;

/** The calls that acquire and release one hold of a lock. They name the holder, because a grant's response can be lost. */
final class LockClaim {
  static final Duration RETRY_DELAY = Duration.ofMillis(100);

  private final Connection connection;
  private final Calls calls;
  private final Duration timeout;
  private final Duration ttl;
  private final LockServiceLockRequest request;
  private boolean mayHold;

  LockClaim(Connection connection, Calls calls, Duration timeout, String name, LockOptions options) {
    this.connection = connection;
    this.calls = calls;
    this.timeout = timeout;
    ttl = options.ttl();
    request = LockServiceLockRequest.newBuilder().setName(name).setHolder(UUID.randomUUID().toString())
        .setTtl(Times.toMessage(ttl)).setValue(options.value()).build();
  }

  Hold tryAcquire() {
    try {
      Hold granted = calls.call(LockServiceGrpc.getLockMethod(), request, Times.forCall(timeout), null).getHold();
      mayHold = true;
      return granted;
    } catch (GossipException error) {
      mayHold |= error.mayHaveTakenEffect();
      throw error;
    }
  }

  /** Releases what a failed acquisition may have been granted. It waits briefly, because the process may be about to exit. */
  void withdraw() {
    if (mayHold) {
      CompletableFuture.runAsync(() -> release(0), connection.threads).completeOnTimeout(null, 1, SECONDS).join();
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
    Deadline giveUpAt = Times.after(ttl);
    for (var last = first; last.isOutage() && !connection.isClosed() && !giveUpAt.isExpired(); ) {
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
