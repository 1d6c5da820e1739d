package io.gossip.client;

import io.gossip.v1.Dot;
import io.gossip.v1.Origin;
import io.gossip.v1.Session;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** A summary of any number of writes. WaitForCopies in cluster.proto states the rules. */
final class WriteLog {
  private static final Pattern LOST_RANGE = Pattern.compile("([^/,]+)/(\\d+):(\\d+)(?:-(\\d+))?");
  // A node skips more sequences than this after a crash. The last write before the gap must be named by itself.
  private static final long BLOCK_SEQUENCES = 8192;
  private static final int MAX_BLOCKS = 500;

  private record Block(Origin origin, long number) {}

  private final Map<Block, Dot> lastWrites = new LinkedHashMap<>();
  private long clock;
  private String lost = "";

  /** Lost writes stay until the next write, so that repeating the wait fails again, and writing again succeeds. */
  synchronized void recordLoss(String ranges) {
    lost = ranges;
  }

  synchronized Optional<Session> toSession() {
    var latest = new HashMap<Origin, Dot>();
    lastWrites.values().forEach(dot -> latest.merge(dot.getOrigin(), dot, WriteLog::later));
    var session = Session.newBuilder().setClock(clock).addAllDots(lastWrites.values()).addAllComplete(latest.values());
    return lastWrites.isEmpty() ? Optional.empty() : Optional.of(session.build());
  }

  synchronized void merge(Session session) {
    LOST_RANGE.matcher(lost).results().forEach(this::removeRange);
    lost = "";
    clock = Math.max(clock, session.getClock());
    Stream.concat(session.getDotsList().stream(), session.getCompleteList().stream())
        .forEach(dot -> lastWrites.merge(new Block(dot.getOrigin(), dot.getSequence() / BLOCK_SEQUENCES), dot, WriteLog::later));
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
