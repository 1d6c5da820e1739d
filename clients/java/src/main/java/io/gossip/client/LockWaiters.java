package io.gossip.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.grpc.Context;
import io.grpc.Deadline;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CountDownLatch;

/**
 * Limits the calls in which one client waits for locks. A connection carries 1,000 calls. If waiters took all of them, the release
 * that they wait for could not be sent, and neither could a renewal.
 */
final class LockWaiters {
  private static final int MAX_CALLS_PER_LOCK = 32; // further acquisitions of one lock wait in this process, in their order
  private static final int SHARED_CALLS = 200; // the lines share what is left of these, so that long lines make no other one poll
  private static final int MAX_WAITING_CALLS = 400; // further acquisitions only try their locks
  private static final int TRIES_PER_SECOND = 50; // of all those together

  private final Map<String, Set<Waiter>> lines = new HashMap<>();
  private final Set<Waiter> atNode = new HashSet<>();
  private final Set<Waiter> trying = new HashSet<>();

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

  /** An acquisition, until it is closed. */
  final class Waiter implements AutoCloseable {
    private final String name;
    private final CountDownLatch turn = new CountDownLatch(1);

    private Waiter(String name) {
      this.name = name;
    }

    /** Returns when the acquisition may make calls, or when it has ended. Its next call then reports why. */
    void awaitTurn(Deadline giveUpAt) {
      Context.CancellationListener onCancel = _ -> turn.countDown();
      Context.current().addListener(onCancel, Runnable::run);
      try {
        turn.await(giveUpAt.timeRemaining(NANOSECONDS), NANOSECONDS);
      } catch (InterruptedException _) {
        Thread.currentThread().interrupt();
      } finally {
        Context.current().removeListener(onCancel);
      }
    }

    /** Returns 0 if the next call may wait at the node, and otherwise the milliseconds between two tries. */
    long beginCall() {
      synchronized (LockWaiters.this) {
        if (atNode.contains(this) || atNode.size() < MAX_WAITING_CALLS) {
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
}
