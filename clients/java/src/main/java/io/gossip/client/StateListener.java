package io.gossip.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.Deadline;

/**
 * Runs the listener of a mirror or a service watch beside the stream's thread. That thread waits for a quick listener, which thus
 * sees every state. It goes on without a slow one, which then skips to the latest state.
 */
final class StateListener {
  private static final long MAX_PATIENCE_NANOS = SECONDS.toNanos(1);

  private final ResumingStream stream;
  private final Runnable listener;
  private boolean isRunning;
  private boolean isDue;
  // The waits use this up, and the time between them restores it, so that many short waits cannot build a backlog either.
  private long patienceNanos = MAX_PATIENCE_NANOS;
  private long waitEndedAt = System.nanoTime();

  StateListener(ResumingStream stream, Runnable listener) {
    this.stream = stream;
    this.listener = listener;
  }

  synchronized void onChange() {
    isDue = true;
    if (isRunning) {
      return;
    }
    isRunning = true;
    stream.connection.threads.execute(() -> {
      while (takeChange()) {
        stream.notifyListener(listener);
      }
    });
    var deadline = Deadline.after(Math.min(patienceNanos + System.nanoTime() - waitEndedAt, MAX_PATIENCE_NANOS), NANOSECONDS);
    try {
      while (isRunning && !deadline.isExpired()) {
        NANOSECONDS.timedWait(this, deadline.timeRemaining(NANOSECONDS));
      }
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
    patienceNanos = Math.max(deadline.timeRemaining(NANOSECONDS), 0);
    waitEndedAt = System.nanoTime();
  }

  private synchronized boolean takeChange() {
    isRunning = isDue;
    isDue = false;
    notifyAll();
    return isRunning;
  }
}
