package io.gossip.client;

import io.gossip.v1.Entry;
import io.gossip.v1.KeyValueServiceGrpc;
import io.gossip.v1.KeyValueServiceWatchRequest;
import io.gossip.v1.KeyValueServiceWatchResponse;
import io.gossip.v1.SyncState;
import io.gossip.v1.SyncStatus;
import io.grpc.Status;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Consumer;

/**
 * A local copy of the keys with a prefix. It applies atomic batches as a whole, and keeps its entries during an outage.
 *
 * <p>Reads throw a {@link GossipException} until the mirror has been loaded, so that a missing key always means a missing key.
 */
public final class Mirror extends ResumingStream {
  private final String prefix;
  private final Consumer<Mirror> onChange;
  private final List<KeyValueServiceWatchResponse> batch = new ArrayList<>();
  private Map<String, Entry> entries; // null until they are loaded
  // The node's entries. They replace the mirror's once they are complete, and are the same map from then on.
  private Map<String, Entry> incoming = new HashMap<>();
  private String token = "";
  private volatile SyncState sync; // null unless the watch has caught up with its node

  Mirror(Connection connection, String prefix, Consumer<Mirror> onChange) {
    super(connection, "mirror of '" + prefix + "'");
    this.prefix = prefix;
    this.onChange = onChange;
  }

  /** Returns the text of a key, which includes the prefix. */
  public Optional<String> get(String key) {
    return getEntry(key).map(GossipClient::readText);
  }

  /** Returns a key's entry, which may have a binary value. */
  public synchronized Optional<Entry> getEntry(String key) {
    return Optional.ofNullable(loadedEntries().get(key));
  }

  /** Returns all entries as of one moment. Use it to read several keys of one batch. */
  public synchronized Map<String, Entry> snapshot() {
    return Map.copyOf(loadedEntries());
  }

  /** Whether the entries may be out of date. {@link #problem()} says why. */
  public boolean isStale() {
    return problem().isPresent();
  }

  @Override
  public Optional<GossipException> problem() {
    SyncState state = sync;
    return super.problem().or(() -> state != null && state.getStatus() == SyncStatus.SYNC_STATUS_IN_SYNC
        ? Optional.empty()
        : Optional.of(new GossipException(Status.UNAVAILABLE, state == null ? "the mirror is loading" : "the node " + state.getProblem())));
  }

  private Map<String, Entry> loadedEntries() {
    if (entries == null) {
      throw problem().orElseGet(() -> new GossipException(Status.UNAVAILABLE, "the mirror is loading"));
    }
    return entries;
  }

  @Override
  void followAt(Link link) throws InterruptedException {
    if (token.isEmpty()) { // the node then sends a snapshot without a RESET
      reset();
    }
    var request = KeyValueServiceWatchRequest.newBuilder().setPrefix(prefix).setResumeToken(token).setReportSync(true).setAllowBatches(true);
    try (var call = newCallContext()) {
      follow(link, call, KeyValueServiceGrpc.getWatchMethod(), request.build(), response -> {
        boolean hasChanged = false;
        for (var event : response.getBatchCount() > 0 ? response.getBatchList() : List.of(response)) {
          hasChanged |= apply(event);
        }
        if (hasChanged) {
          markReady();
          notifyListener(() -> onChange.accept(this));
        }
      });
    } catch (GossipException error) {
      if (error.reason().equals("INVALID_ARGUMENT")) { // a token is void once the caller's rights have changed
        token = "";
      }
      throw error;
    } finally {
      sync = null;
    }
  }

  private synchronized void reset() {
    incoming = new HashMap<>();
    batch.clear();
    token = "";
  }

  /** Returns whether readers may see a change. */
  private synchronized boolean apply(KeyValueServiceWatchResponse event) {
    if (!event.getResumeToken().isEmpty()) {
      token = event.getResumeToken();
    }
    switch (event.getKind()) {
      case KEY_VALUE_EVENT_KIND_RESET -> reset();
      case KEY_VALUE_EVENT_KIND_CURRENT -> {
        return applySync(event.getSync());
      }
      case KEY_VALUE_EVENT_KIND_SYNC -> {
        return sync != null && applySync(event.getSync());
      }
      case KEY_VALUE_EVENT_KIND_UNSPECIFIED, UNRECOGNIZED -> {} // a keepalive
      default -> {
        batch.add(event);
        if (!event.getBatchContinues()) {
          batch.forEach(change -> incoming.compute(change.getKey(), (key, old) -> change.hasEntry() ? change.getEntry() : null));
          batch.clear();
          return entries == incoming;
        }
      }
    }
    return false;
  }

  private boolean applySync(SyncState state) {
    boolean isReplaced = state.getHasSynced() && entries != incoming; // a node that has not synced may lack keys that exist
    if (isReplaced) {
      entries = incoming;
    }
    sync = state;
    return isReplaced;
  }
}
