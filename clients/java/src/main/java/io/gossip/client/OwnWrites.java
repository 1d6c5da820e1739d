package io.gossip.client;

import com.google.protobuf.Message;
import io.gossip.v1.KeyValueServiceApplyResponse;
import io.gossip.v1.Retry;
import io.gossip.v1.Session;
import io.grpc.MethodDescriptor;
import java.util.Optional;
import java.util.regex.Pattern;

/**
 * The writes that a caller's wait for copies must prove: those of its receipt, or else all of the client.
 *
 * <p>The thread's own log keeps one caller from consuming the report of another's lost write.
 *
 * @param receipt null unless the caller has one
 */
record OwnWrites(WriteLog ofClient, WriteLog ofThread, Receipt receipt) {
  private static final Pattern DATA_METHOD = Pattern.compile("gossip\\.v1\\.(KeyValue|Counter|Set|Event)Service/(?!.*(Window|Hit|Limit)).*");

  void recordResponse(MethodDescriptor<?, ?> method, Object response) {
    if (!(response instanceof Message message) || Calls.findRule(method) == Retry.RETRY_READ_ONLY
        || !DATA_METHOD.matcher(method.getFullMethodName()).matches()
        || (response instanceof KeyValueServiceApplyResponse applied && applied.hasConflict())) {
      return;
    }
    var field = message.getDescriptorForType().findFieldByName("session");
    if (field != null && message.getField(field) instanceof Session session) {
      ofClient.merge(session);
      ofThread.merge(session);
      if (receipt != null) {
        receipt.add(session);
      }
    }
  }

  void recordLoss(GossipException error) {
    ofClient.recordLoss(error);
    ofThread.recordLoss(error);
  }

  Optional<Session> toReadSession() {
    return Optional.ofNullable(receipt).flatMap(Receipt::session);
  }

  Optional<Session> toWaitSession() {
    return toReadSession().or(() -> {
      var both = new WriteLog();
      ofClient.toSession().ifPresent(both::merge);
      ofThread.toSession().ifPresent(both::merge);
      return both.toSession();
    });
  }
}
