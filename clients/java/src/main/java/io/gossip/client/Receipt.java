package io.gossip.client;

import io.gossip.v1.Session;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicLong;

/**
 * The proof of some writes; see {@link GossipClient#withReceipt}. It is thread-safe.
 *
 * <p>After a write that is lost, or whose outcome is unknown, every wait fails, so repeat the writes with a new receipt.
 */
public final class Receipt {
  private final WriteLog writes = new WriteLog();
  final AtomicLong unknownWrites = new AtomicLong(); // including the uploads that have not ended

  /** Returns the writes as the {@code session} of a request. Empty before the first write. */
  public Optional<Session> session() {
    return writes.toSession(unknownWrites.get() > 0);
  }

  /** Adds the {@code session} of a response, or of another receipt. */
  public Receipt add(Session session) {
    writes.merge(session);
    return this;
  }
}
