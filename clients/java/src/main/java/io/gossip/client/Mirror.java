package io.gossip.client;

import static java.util.stream.Collectors.toUnmodifiableMap;

import io.gossip.v1.Entry;
import io.grpc.Status;
import java.time.Instant;
import java.util.Map;
import java.util.Optional;
import java.util.function.Consumer;
import java.util.function.Function;

/**
 * A local copy of the keys with a prefix. It applies atomic batches as a whole, and keeps its entries during an outage, until they expire.
 *
 * <p>Reads throw a {@link GossipException} until the mirror has been loaded, so that a missing key always means a missing key.
 */
public final class Mirror extends ResumingStream {
  private final String prefix;
  private final StateListener listener;
  private final Replica replica = Replica.forMirror();

  Mirror(Connection connection, String prefix, Consumer<Mirror> onChange) {
    super(connection, "mirror of '" + prefix + "'");
    this.prefix = prefix;
    listener = new StateListener(this, () -> onChange.accept(this));
  }

  /** Returns the text of a key, which includes the prefix. */
  public Optional<String> get(String key) {
    return getEntry(key).map(GossipClient::readText);
  }

  /** Returns a key's entry, which may have a binary value. */
  public Optional<Entry> getEntry(String key) {
    return read(entries -> Optional.ofNullable(entries.get(key)).filter(entry -> isLive(entry, Instant.now())));
  }

  /** Returns all entries as of one moment. Use it to read several keys of one batch. */
  public Map<String, Entry> snapshot() {
    Instant now = Instant.now();
    return read(entries -> entries.values().stream().filter(entry -> isLive(entry, now)).collect(toUnmodifiableMap(Entry::getKey, entry -> entry)));
  }

  /** Whether the entries may be out of date. {@link #problem()} says why. */
  public boolean isStale() {
    return problem().isPresent();
  }

  @Override
  public Optional<GossipException> problem() {
    return super.problem().or(replica::problem);
  }

  @Override
  void followAt(Link link) throws InterruptedException {
    replica.followAt(link, this, prefix, changes -> listener.onChange());
  }

  /** Uses this machine's clock, because in an outage no node reports an expiry. */
  private static boolean isLive(Entry entry, Instant now) {
    return !entry.hasExpireTime() || now.isBefore(Times.toInstant(entry.getExpireTime()));
  }

  private <T> T read(Function<Map<String, Entry>, T> reader) {
    return replica.read(reader).orElseThrow(() -> problem().orElseGet(() -> new GossipException(Status.UNAVAILABLE, "the mirror is loading")));
  }
}
