package io.gossip.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.grpc.Deadline;
import java.time.Duration;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ScheduledExecutorService;
import java.util.function.Function;

/**
 * Lets the updates of one client take turns for each key, so that they do not conflict with each other.
 *
 * <p>A queue only saves attempts: the write's condition keeps an update correct. So all queued updates go ahead when a function
 * takes long, because it may be waiting for one of them.
 */
final class UpdateQueues {
  private static final Duration MAX_FUNCTION_TIME = Duration.ofSeconds(1);

  private final Map<String, Set<Turn>> queues = new HashMap<>();
  private final ScheduledExecutorService timer;

  UpdateQueues(ScheduledExecutorService timer) {
    this.timer = timer;
  }

  synchronized Turn joinQueue(String key) {
    var turn = new Turn(key, queues.computeIfAbsent(key, _ -> new LinkedHashSet<>()));
    turn.queue.add(turn);
    turn.queue.iterator().next().due.countDown();
    return turn;
  }

  private synchronized void leaveQueue(Turn turn) {
    turn.queue.remove(turn);
    turn.queue.stream().findFirst().ifPresentOrElse(next -> next.due.countDown(), () -> dissolveQueue(turn));
  }

  private synchronized void dissolveQueue(Turn turn) {
    queues.remove(turn.key, turn.queue);
    turn.queue.forEach(queued -> queued.due.countDown());
    turn.queue.clear();
  }

  /** Adds up the time of functions that have thrown. They cause no conflict, so waiting for them saves nothing. */
  private synchronized void recordFailure(Turn turn, long nanos) {
    turn.queue.forEach(queued -> queued.wastedNanos += nanos);
    if (turn.wastedNanos >= MAX_FUNCTION_TIME.toNanos()) {
      dissolveQueue(turn);
    }
  }

  final class Turn implements AutoCloseable {
    private final String key;
    private final Set<Turn> queue;
    private final CountDownLatch due = new CountDownLatch(1);
    private volatile boolean hasSeenWrite;
    private long wastedNanos;

    private Turn(String key, Set<Turn> queue) {
      this.key = key;
      this.queue = queue;
    }

    /**
     * Waits for the turn, or until half of the remaining time has passed without a write. While the updates ahead succeed, another
     * one would only conflict with them.
     */
    void await(Deadline deadline) {
      try {
        while (!due.await(deadline.timeRemaining(NANOSECONDS) / 2, NANOSECONDS) && hasSeenWrite) {
          hasSeenWrite = false;
        }
      } catch (InterruptedException interrupted) {
        throw GossipException.afterInterrupt();
      }
    }

    void onWritten() {
      synchronized (UpdateQueues.this) {
        queue.forEach(queued -> queued.hasSeenWrite = true);
      }
    }

    <A, B> B runFunction(Function<A, B> function, A argument) {
      var stall = timer.schedule(() -> dissolveQueue(this), MAX_FUNCTION_TIME.toNanos(), NANOSECONDS);
      long start = System.nanoTime();
      try {
        return function.apply(argument);
      } catch (RuntimeException error) {
        recordFailure(this, System.nanoTime() - start);
        throw error;
      } finally {
        stall.cancel(false);
      }
    }

    @Override
    public void close() {
      leaveQueue(this);
    }
  }
}
