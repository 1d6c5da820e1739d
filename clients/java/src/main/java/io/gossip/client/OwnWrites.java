package io.gossip.client;

import com.google.protobuf.Message;
import io.gossip.v1.EventServicePublishRequest;
import io.gossip.v1.KeyValueServiceApplyRequest;
import io.gossip.v1.KeyValueServiceApplyResponse;
import io.gossip.v1.Retry;
import io.gossip.v1.Session;
import io.grpc.MethodDescriptor;
import java.util.Optional;
import java.util.regex.Pattern;

/**
 * The writes that a caller's wait for copies must prove: those of its receipt, or else all of the client.
 *
 * @param receipt null unless the caller has one
 */
record OwnWrites(WriteLog ofClient, LatestWrites latest, Thread thread, Receipt receipt) {
  private static final Pattern DATA_METHOD = Pattern.compile("gossip\\.v1\\.(KeyValue|Counter|Set|Event)Service/(?!.*(Window|Hit|Limit)).*");

  /** The request is null for a stream. */
  void recordResponse(MethodDescriptor<?, ?> method, Object request, Object response) {
    if (!(response instanceof Message message) || Calls.findRule(method) == Retry.RETRY_READ_ONLY
        || !DATA_METHOD.matcher(method.getFullMethodName()).matches()
        || (response instanceof KeyValueServiceApplyResponse applied && applied.hasConflict())) {
      return;
    }
    var field = message.getDescriptorForType().findFieldByName("session");
    if (field != null && message.getField(field) instanceof Session session) {
      ofClient.merge(session);
      latest.recordWrite(thread, findSubject(request), session);
      if (receipt != null) {
        receipt.add(session);
      }
    }
  }

  private static String findSubject(Object request) {
    if (request instanceof KeyValueServiceApplyRequest batch && batch.getPutsCount() > 0) {
      return batch.getPuts(0).getKey();
    } else if (request instanceof Message message) {
      var field = message.getDescriptorForType().findFieldByName(request instanceof EventServicePublishRequest ? "topic" : "key");
      return field == null ? "" : (String) message.getField(field);
    }
    return "";
  }

  void recordLoss(GossipException error) {
    if (error.reason().equals("SESSION_LOST")) {
      latest.recordLoss(thread); // first, because the client's log forgets the loss at the next write
      ofClient.recordLoss(error.metadata().getOrDefault("lost", ""));
    }
  }

  Optional<Session> toReceiptSession() {
    return Optional.ofNullable(receipt).flatMap(Receipt::session);
  }

  Optional<Session> toWaitSession() {
    return toReceiptSession().or(() -> {
      var both = new WriteLog();
      ofClient.toSession().ifPresent(both::merge);
      latest.findInDoubt(thread).ifPresent(both::merge);
      return both.toSession();
    });
  }
}
