package io.gossip.client;

import io.gossip.v1.Session;
import java.util.Map;
import java.util.Optional;
import java.util.WeakHashMap;

/**
 * Keeps each thread's latest write for its next wait, although another thread has consumed the report of a loss.
 *
 * <p>A caller answers a failed wait by repeating its write, so a wait must not fail for a write that has been repeated already. That
 * is why earlier writes do not count, and why one thread can repeat another's write, as in a pool.
 */
final class LatestWrites {
  /** The subject is the key or topic, by which a repetition is recognized. */
  private record Write(long number, String subject, Session session) {}

  private final Map<Thread, Write> unconfirmed = new WeakHashMap<>();
  private final Map<Thread, Write> inDoubt = new WeakHashMap<>(); // from before the report of a loss
  private final Map<Thread, Long> reportedAt = new WeakHashMap<>(); // the count when each thread's wait has failed
  private long count;

  synchronized long countWrites() {
    return count;
  }

  synchronized void recordWrite(Thread thread, String subject, Session session) {
    Write own = inDoubt.remove(thread);
    if (own == null || !own.subject().equals(subject)) {
      inDoubt.values().removeIf(other -> other.subject().equals(subject));
    }
    reportedAt.remove(thread);
    unconfirmed.put(thread, new Write(++count, subject, session));
  }

  /** Records the success of a wait that has begun after this many writes. */
  synchronized void recordConfirmation(long writes) {
    unconfirmed.values().removeIf(write -> write.number() <= writes);
  }

  synchronized void recordLoss(Thread thread) {
    inDoubt.putAll(unconfirmed);
    unconfirmed.clear();
    reportedAt.put(thread, count);
  }

  /** Returns the write that a thread's wait must prove. Once that wait has failed, any thread's write counts as the repetition. */
  synchronized Optional<Session> findInDoubt(Thread thread) {
    return reportedAt.getOrDefault(thread, count) < count ? Optional.empty() : Optional.ofNullable(inDoubt.get(thread)).map(Write::session);
  }
}
