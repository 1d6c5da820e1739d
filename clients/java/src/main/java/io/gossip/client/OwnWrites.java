package io.gossip.client;

import com.google.protobuf.Message;
import io.gossip.v1.Dot;
import io.gossip.v1.KeyValueServiceApplyResponse;
import io.gossip.v1.Origin;
import io.gossip.v1.Retry;
import io.gossip.v1.Session;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** The session token of a client's writes, so that a wait for copies proves them at any node. */
final class OwnWrites {
  private static final Pattern DATA_METHOD = Pattern.compile("gossip\\.v1\\.(KeyValue|Counter|Set|Event)Service/(?!.*(Window|Hit|Limit)).*");
  private static final Pattern LOST_RANGE = Pattern.compile("([^/,]+)/(\\d+):(\\d+)(?:-(\\d+))?");
  // A node skips more sequences than this after a crash. The last write before the gap must be named by itself.
  private static final long BLOCK_SEQUENCES = 8192;
  private static final int MAX_BLOCKS = 500;

  private record Block(Origin origin, long number) {}

  private final Map<Block, Dot> lastWrites = new LinkedHashMap<>();
  private long clock;
  private String lost = "";

  void record(String method, Retry rule, Object response) {
    if (rule == Retry.RETRY_READ_ONLY || !DATA_METHOD.matcher(method).matches()
        || (response instanceof KeyValueServiceApplyResponse applied && applied.hasConflict())) {
      return;
    }
    var field = ((Message) response).getDescriptorForType().findFieldByName("session");
    if (field != null) {
      merge((Session) ((Message) response).getField(field));
    }
  }

  /** Lost writes stay until the next write, so that repeating the wait fails again, and writing again succeeds. */
  synchronized void recordLoss(GossipException error) {
    if (error.reason().equals("SESSION_LOST")) {
      lost = error.metadata().getOrDefault("lost", "");
    }
  }

  synchronized Optional<Session> toSession() {
    var latest = new HashMap<Origin, Dot>();
    lastWrites.values().forEach(dot -> latest.merge(dot.getOrigin(), dot, OwnWrites::later));
    var session = Session.newBuilder().setClock(clock).addAllDots(lastWrites.values()).addAllComplete(latest.values());
    return lastWrites.isEmpty() ? Optional.empty() : Optional.of(session.build());
  }

  private synchronized void merge(Session session) {
    LOST_RANGE.matcher(lost).results().forEach(this::removeRange);
    lost = "";
    clock = Math.max(clock, session.getClock());
    Stream.concat(session.getDotsList().stream(), session.getCompleteList().stream())
        .forEach(dot -> lastWrites.merge(new Block(dot.getOrigin(), dot.getSequence() / BLOCK_SEQUENCES), dot, OwnWrites::later));
    while (lastWrites.size() > MAX_BLOCKS) {
      lastWrites.remove(lastWrites.keySet().iterator().next());
    }
  }

  private void removeRange(MatchResult range) {
    var origin = Origin.newBuilder().setNodeId(range.group(1)).setGeneration(Long.parseUnsignedLong(range.group(2))).build();
    long first = Long.parseLong(range.group(3));
    long last = range.group(4) == null ? first : Long.parseLong(range.group(4));
    lastWrites.replaceAll((block, dot) -> block.origin().equals(origin) && first <= dot.getSequence() && dot.getSequence() <= last
        ? dot.toBuilder().setSequence(first - 1).build()
        : dot);
    lastWrites.entrySet().removeIf(entry -> entry.getValue().getSequence() < Math.max(entry.getKey().number() * BLOCK_SEQUENCES, 1));
  }

  static Dot later(Dot a, Dot b) {
    return a.getSequence() >= b.getSequence() ? a : b;
  }
}
