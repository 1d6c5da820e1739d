package io.gossip.client;

import io.gossip.v1.Session;
import java.util.Optional;

/**
 * The proof of some writes; see {@link GossipClient#withReceipt}. It is thread-safe.
 *
 * <p>A lost write stays in its receipt, so make that write again with a new one.
 */
public final class Receipt {
  private final WriteLog writes = new WriteLog();

  /** Returns the writes as the {@code session} of a request. Empty before the first write. */
  public Optional<Session> session() {
    return writes.toSession();
  }

  /** Adds the {@code session} of a response, or of another receipt. */
  public Receipt add(Session session) {
    writes.merge(session);
    return this;
  }
}
