package io.gossip.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Status;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.stream.Stream;

/**
 * Limits the calls in which one client waits for locks. A connection carries 1,000 calls. If waiters took all of them, the release
 * that they wait for could not be sent, and neither could a renewal.
 */
final class LockWaiters {
  private static final int MAX_CALLS_PER_LOCK = 32; // further acquisitions of one lock wait in this process, in their order
  private static final int SHARED_CALLS = 200; // the lines share what is left of these, so that long lines make no other one poll
  private static final int MAX_WAITING_CALLS = 400; // further acquisitions only try their locks
  private static final int TRIES_PER_SECOND = 50; // of all those together

  // Thousands of acquisitions at once would delay the releases beyond their deadlines. So those of a busy client first try their
  // locks, a few at a time. A try never waits for a holder, so the tries proceed at the site's own pace.
  private static final int BUSY_CALLS = 64;
  private static final int MAX_FIRST_TRIES = 16;
  private static final long MIN_QUEUED_WAIT_MILLIS = 1000; // an acquisition with less time left makes its call at once
  private static final long MAX_LATE_MILLIS = 2000; // a try with less time left, and under a third of its wait, yields to a long queue

  private final Map<String, List<HeldLock>> holds = new ConcurrentHashMap<>(); // each list is immutable

  private final Map<String, Set<Waiter>> lines = new HashMap<>();
  private final Set<Waiter> atNode = new HashSet<>();
  private final Set<Waiter> trying = new HashSet<>();
  private final Set<Waiter> firstTries = new LinkedHashSet<>();

  synchronized Waiter join(String name) {
    var waiter = new Waiter(name);
    var line = lines.computeIfAbsent(name, _ -> new LinkedHashSet<>());
    line.add(waiter);
    if (line.size() <= countTurns()) {
      waiter.turn.countDown();
    }
    return waiter;
  }

  private int countTurns() {
    return Math.clamp((SHARED_CALLS - atNode.size()) / lines.size(), 1, MAX_CALLS_PER_LOCK);
  }

  private void startFirstTries() {
    firstTries.stream().limit(MAX_FIRST_TRIES).forEach(waiter -> waiter.firstTry.countDown());
  }

  /** An acquisition, until it is closed. */
  final class Waiter implements AutoCloseable {
    private final String name;
    private final CountDownLatch turn = new CountDownLatch(1);
    private final CountDownLatch firstTry = new CountDownLatch(1);

    private Waiter(String name) {
      this.name = name;
    }

    /** Returns when the acquisition may make calls, or when it has ended. Its next call then reports why. */
    void awaitTurn(Deadline giveUpAt) {
      await(turn, giveUpAt);
    }

    /** Returns when a busy client has room for the acquisition, or when it has been cancelled. Throws if the room comes too late. */
    void awaitFirstTry(Deadline giveUpAt) {
      long left = giveUpAt.timeRemaining(MILLISECONDS);
      synchronized (LockWaiters.this) {
        if (atNode.size() < BUSY_CALLS && firstTries.size() < MAX_FIRST_TRIES) {
          atNode.add(this); // before another thread looks
          return;
        } else if (left < MIN_QUEUED_WAIT_MILLIS) {
          return;
        }
        firstTries.add(this);
        startFirstTries();
      }
      await(firstTry, giveUpAt);
      synchronized (LockWaiters.this) {
        boolean isLate = giveUpAt.timeRemaining(MILLISECONDS) < Math.min(left / 3, MAX_LATE_MILLIS);
        if (isLate && (firstTry.getCount() > 0 || firstTries.size() > BUSY_CALLS) && !Thread.currentThread().isInterrupted()) {
          throw GossipException.withReason(Status.RESOURCE_EXHAUSTED, "DECISION_LIMIT", firstTries.size()
              + " acquisitions of this client are waiting for the site, so this one was not sent; retry shortly, or acquire fewer locks at once");
        }
      }
    }

    /** Lets the next acquisition try its lock. Returns whether this one was making its first try. */
    boolean endFirstTry() {
      synchronized (LockWaiters.this) {
        boolean wasTrying = firstTries.remove(this);
        startFirstTries();
        return wasTrying;
      }
    }

    private static void await(CountDownLatch latch, Deadline giveUpAt) {
      Context.CancellationListener onCancel = _ -> latch.countDown();
      Context.current().addListener(onCancel, Runnable::run);
      try {
        latch.await(giveUpAt.timeRemaining(NANOSECONDS), NANOSECONDS);
      } catch (InterruptedException _) {
        Thread.currentThread().interrupt();
      } finally {
        Context.current().removeListener(onCancel);
      }
    }

    /** Returns 0 if the next call may wait at the node, and otherwise the milliseconds between two tries. */
    long beginCall() {
      synchronized (LockWaiters.this) {
        if (firstTries.contains(this)) {
          return 1000L / TRIES_PER_SECOND;
        } else if (atNode.contains(this) || atNode.size() < MAX_WAITING_CALLS) {
          atNode.add(this);
          trying.remove(this);
          return 0;
        }
        trying.add(this);
        return 1000L * trying.size() / TRIES_PER_SECOND;
      }
    }

    @Override
    public void close() {
      synchronized (LockWaiters.this) {
        endFirstTry();
        atNode.remove(this);
        trying.remove(this);
        var line = lines.get(name);
        line.remove(this);
        line.stream().limit(countTurns()).forEach(waiter -> waiter.turn.countDown());
        if (line.isEmpty()) {
          lines.remove(name);
        }
      }
    }
  }

  /** Returns the client's holds of a lock that are not closed, oldest first. A semaphore can have several. */
  List<HeldLock> listHolds(String name) {
    return holds.getOrDefault(name, List.of());
  }

  void addHold(HeldLock hold) {
    holds.merge(hold.name(), List.of(hold), (earlier, added) -> Stream.concat(earlier.stream(), added.stream()).toList());
  }

  void removeHold(HeldLock hold) {
    holds.computeIfPresent(hold.name(), (_, all) -> {
      var others = all.stream().filter(other -> !other.equals(hold)).toList();
      return others.isEmpty() ? null : others;
    });
  }
}
