package io.gossip.client;

import java.time.Duration;
import java.util.Objects;

/**
 * The options of {@link GossipClient#lock}. Start from {@link #DEFAULT}.
 *
 * @param ttl for how long the lock outlives a crash of this process: 1 to 60 seconds
 * @param value text for other clients, such as a leader's address
 * @param maxWait the longest wait for another holder, or through an outage
 */
public record LockOptions(Duration ttl, String value, Duration maxWait) {
  /** A TTL of 15 seconds, no value, and a wait without a limit. */
  public static final LockOptions DEFAULT = new LockOptions(Duration.ofSeconds(15), "", Times.FOREVER);

  /** Rejects a negative wait. The node checks the rest. */
  public LockOptions {
    Objects.requireNonNull(ttl, "ttl");
    Objects.requireNonNull(value, "value");
    if (maxWait.isNegative()) {
      throw new IllegalArgumentException("the wait must not be negative, but is " + maxWait);
    }
  }

  /** Sets the TTL. */
  public LockOptions withTtl(Duration ttl) {
    return new LockOptions(ttl, value, maxWait);
  }

  /** Publishes a text with the hold. */
  public LockOptions withValue(String value) {
    return new LockOptions(ttl, value, maxWait);
  }

  /** Limits the wait. With zero, the lock is tried once. */
  public LockOptions withWait(Duration maxWait) {
    return new LockOptions(ttl, value, maxWait);
  }
}
