package io.gossip.client;

import static io.gossip.client.HeldLock.MAX_SLEEP_NANOS;
import static io.gossip.client.HeldLock.RENEWAL_SHARE;
import static io.gossip.client.HeldLock.TRUSTED_SHARE;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.gossip.client.HeldLock.Stopwatch;
import io.gossip.v1.LockServiceGrpc;
import io.gossip.v1.LockServiceLockRequest;
import io.grpc.CallOptions;
import io.grpc.Context;
import io.grpc.Deadline;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.Gatherers;
import java.util.stream.Stream;

/** Renews all holds that one client has with one TTL together, in one thread. Each hold notices its loss by itself. */
final class LockRenewals {
  private static final int RENEWALS_PER_CALL = 5_000; // so that the longest names fit into a message
  private static final long MIN_RENEWAL_NANOS = MILLISECONDS.toNanos(50);

  private record Key(Connection connection, Duration timeout, long ttlNanos) {}

  private static final Map<Key, LockRenewals> GROUPS = new HashMap<>(); // its monitor also guards `oldest`

  private final Key key;
  private final Calls calls;
  private final Set<HeldLock> holds = ConcurrentHashMap.newKeySet();
  private Stopwatch oldest = new Stopwatch(); // no hold has an earlier renewal

  private LockRenewals(Key key, Calls calls) {
    this.key = key;
    this.calls = calls;
  }

  /** Renews a new hold until it ends, or until the result is run. */
  static Runnable start(Connection connection, Calls calls, Duration timeout, HeldLock hold) {
    synchronized (GROUPS) {
      var group = GROUPS.computeIfAbsent(new Key(connection, timeout, hold.share(1)), key -> {
        var created = new LockRenewals(key, calls);
        connection.threads.execute(created::run);
        return created;
      });
      group.holds.add(hold);
      group.includeInOldest(hold);
      return () -> group.holds.remove(hold);
    }
  }

  private void includeInOldest(HeldLock hold) {
    Stopwatch own = hold.sinceRenewal();
    oldest = own.nanos() - oldest.nanos() < 0 ? own : oldest;
  }

  private void run() {
    long ttl = key.ttlNanos();
    while (true) {
      long untilRenewal;
      synchronized (GROUPS) {
        if (holds.isEmpty() || key.connection().isClosed()) {
          GROUPS.remove(key);
          return;
        }
        untilRenewal = (long) (RENEWAL_SHARE * ttl) - oldest.elapsedNanos();
      }
      if (untilRenewal <= 0) {
        renewDue();
      }
      long interval = Math.min(MAX_SLEEP_NANOS, ttl / 10); // a new hold may be due earlier
      LockSupport.parkNanos(untilRenewal > 0 ? Math.min(untilRenewal, interval) : LockClaim.RETRY_DELAY.toNanos());
    }
  }

  /** Leaves out the holds that were just renewed, so that one that keeps failing cannot multiply the calls for all. */
  private void renewDue() {
    var due = holds.stream().filter(hold -> hold.isHeld() && hold.check() <= hold.share(TRUSTED_SHARE - RENEWAL_SHARE / 2));
    renewEach(due.gather(Gatherers.windowFixed(RENEWALS_PER_CALL))).join();
    holds.removeIf(hold -> !hold.isHeld());
    synchronized (GROUPS) {
      oldest = new Stopwatch();
      holds.forEach(this::includeInOldest);
    }
  }

  private CompletableFuture<Void> renewEach(Stream<List<HeldLock>> parts) {
    return CompletableFuture.allOf(parts.map(this::renew).toArray(CompletableFuture<?>[]::new));
  }

  /** Renews some holds in one call. Each one that this has not settled then gets a call of its own. */
  private CompletableFuture<Void> renew(List<HeldLock> part) {
    var request = LockServiceLockRequest.newBuilder().setName(part.getFirst().name()).setToken(part.getFirst().token());
    part.stream().skip(1).forEach(hold -> request.addMoreNames(hold.name()).addMoreTokens(hold.token()));
    long left = part.stream().mapToLong(HeldLock::check).filter(nanos -> nanos > 0).min().orElse(0);
    Deadline deadline = Times.after(key.timeout()).minimum(Deadline.after(Math.max(left / 2, MIN_RENEWAL_NANOS), NANOSECONDS));
    var sinceSent = new Stopwatch();
    var result = calls.start(LockServiceGrpc.getLockMethod(), request.build(), CallOptions.DEFAULT.withDeadline(deadline), Context.ROOT, null);
    return result.handle((response, failure) -> {
      var error = failure == null ? null : GossipException.from(failure);
      var failed = Set.copyOf(error != null ? List.<Long>of()
          : response.hasRenewals() ? response.getRenewals().getFailedTokensList() : request.getMoreTokensList());
      boolean mayConcernOne = error != null && !error.isOutage() && part.size() > 1;
      var alone = new ArrayList<HeldLock>();
      for (var hold : part) {
        if (mayConcernOne || failed.contains(hold.token())) {
          alone.add(hold);
        } else {
          hold.recordRenewal(sinceSent, error);
        }
      }
      return alone;
    }).thenComposeAsync(alone -> renewEach(alone.stream().filter(HeldLock::isHeld).map(List::of)), key.connection().threads);
  }
}
