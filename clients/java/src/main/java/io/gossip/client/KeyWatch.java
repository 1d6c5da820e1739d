package io.gossip.client;

import java.util.Objects;
import java.util.Optional;
import java.util.function.Consumer;

/**
 * Reports each key with a prefix, and then every change. After an outage or a failover it reports the keys that differ. For that it
 * keeps a copy of the entries, like a mirror.
 */
public final class KeyWatch extends ResumingStream {
  private final String prefix;
  private final Consumer<KeyChange> onChange;
  private final Replica replica = new Replica();

  KeyWatch(Connection connection, String prefix, Consumer<KeyChange> onChange, Consumer<GossipException> onDenied) {
    super(connection, "watch of '" + prefix + "'", Objects.requireNonNull(onDenied, "onDenied"));
    this.prefix = Objects.requireNonNull(prefix, "prefix");
    this.onChange = Objects.requireNonNull(onChange, "onChange");
  }

  @Override
  public Optional<GossipException> problem() {
    return super.problem().or(replica::problem);
  }

  @Override
  void followAt(Link link) throws InterruptedException {
    replica.followAt(link, this, prefix, changes -> changes.forEach(change -> notifyListener(() -> onChange.accept(change))));
  }
}
