package io.gossip.client;

import io.gossip.v1.Dot;
import io.gossip.v1.EventRange;
import io.gossip.v1.Origin;
import io.gossip.v1.Session;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Stream;

/** A summary of any number of writes. WaitForCopies in cluster.proto states the rules. */
final class WriteLog {
  // A node that keeps its origin after a crash skips more sequences than this. The last write before the gap must be named by itself.
  private static final long BLOCK_SEQUENCES = 8192;
  private static final int MAX_BLOCKS = 500;
  // A node does not confirm a list of this length, so dropping from it hides no loss.
  private static final int MAX_EVENTS = 1000;

  private record Block(Origin origin, long number) {}

  private final Map<Block, Dot> lastWrites = new LinkedHashMap<>();
  private final Map<Origin, EventRange> events = new LinkedHashMap<>();
  private long clock;
  private boolean isUsed; // also by a write that changed nothing, such as the delete of a missing key
  private boolean isPartial; // whether it leaves out a write

  synchronized Optional<Session> toSession(boolean hasUnknownWrite) {
    var latest = new HashMap<Origin, Dot>();
    lastWrites.values().forEach(dot -> latest.merge(dot.getOrigin(), dot, WriteLog::later));
    var session = Session.newBuilder().setClock(clock).addAllDots(lastWrites.values()).addAllComplete(latest.values());
    session.addAllEvents(events.values()).setIsPartial(isPartial || hasUnknownWrite);
    return isUsed || hasUnknownWrite ? Optional.of(session.build()) : Optional.empty();
  }

  synchronized void merge(Session session) {
    isUsed = true;
    isPartial |= session.getIsPartial();
    clock = Math.max(clock, session.getClock());
    Stream.concat(session.getDotsList().stream(), session.getCompleteList().stream())
        .forEach(dot -> lastWrites.merge(new Block(dot.getOrigin(), dot.getSequence() / BLOCK_SEQUENCES), dot, WriteLog::later));
    while (lastWrites.size() > MAX_BLOCKS) {
      Dot oldest = lastWrites.remove(lastWrites.keySet().iterator().next());
      isPartial |= lastWrites.values().stream().noneMatch(dot -> dot.getOrigin().equals(oldest.getOrigin()) && dot.getSequence() > oldest.getSequence());
    }
    session.getEventsList().forEach(range -> events.merge(range.getOrigin(), range, WriteLog::span));
    while (events.size() > MAX_EVENTS) {
      events.remove(events.keySet().iterator().next());
    }
  }

  private static EventRange span(EventRange a, EventRange b) {
    return a.toBuilder().setFirst(Math.min(a.getFirst(), b.getFirst())).setLast(Math.max(a.getLast(), b.getLast())).build();
  }

  static Dot later(Dot a, Dot b) {
    return a.getSequence() >= b.getSequence() ? a : b;
  }
}
