package io.gossip.client;

import io.gossip.v1.Entry;
import java.util.Optional;

/**
 * A key's new state.
 *
 * @param key the key, with its prefix
 * @param entry empty if the key was deleted, or has expired
 */
public record KeyChange(String key, Optional<Entry> entry) {
  /** Returns the key's text. Throws IllegalStateException if the value is binary. */
  public Optional<String> text() {
    return entry.map(GossipClient::readText);
  }
}
