package io.gossip.client;

import java.time.Duration;
import java.util.Objects;

/**
 * The options of {@link GossipClient#lock}. Start from {@link #DEFAULT}.
 *
 * @param ttl for how long the lock outlives a crash of this process: 1 to 60 seconds
 * @param value text for other clients, such as a leader's address
 * @param maxWait the longest wait for another holder, or through an outage
 * @param limit how many holders the lock admits: 1 to 1,000
 */
public record LockOptions(Duration ttl, String value, Duration maxWait, int limit) {
  /** An exclusive lock with a TTL of 15 seconds, no value, and an endless wait. */
  public static final LockOptions DEFAULT = new LockOptions(Duration.ofSeconds(15), "", Times.FOREVER);

  /** Rejects a negative wait, and an invalid limit. The node checks the rest. */
  public LockOptions {
    Objects.requireNonNull(ttl, "ttl");
    Objects.requireNonNull(value, "value");
    if (maxWait.isNegative()) {
      throw new IllegalArgumentException("the wait must not be negative, but is " + maxWait);
    }
    if (limit < 1 || limit > 1000) {
      throw new IllegalArgumentException("the limit must be 1 to 1,000, but is " + limit);
    }
  }

  /** The options of an exclusive lock. */
  public LockOptions(Duration ttl, String value, Duration maxWait) {
    this(ttl, value, maxWait, 1);
  }

  /** Sets the TTL. */
  public LockOptions withTtl(Duration ttl) {
    return new LockOptions(ttl, value, maxWait, limit);
  }

  /** Publishes a text with the hold. */
  public LockOptions withValue(String value) {
    return new LockOptions(ttl, value, maxWait, limit);
  }

  /** Limits the wait. With zero, the lock is tried once. */
  public LockOptions withWait(Duration maxWait) {
    return new LockOptions(ttl, value, maxWait, limit);
  }

  /**
   * Makes the lock a semaphore. The smallest limit among the caller and the holders applies, so readers can share a lock with 1,000,
   * and a writer has it alone with 1.
   */
  public LockOptions withLimit(int limit) {
    return new LockOptions(ttl, value, maxWait, limit);
  }
}
