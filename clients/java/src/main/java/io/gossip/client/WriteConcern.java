package io.gossip.client;

import com.google.protobuf.Any;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Message;
import com.google.rpc.Code;
import com.google.rpc.ErrorInfo;
import io.gossip.v1.ClusterServiceWaitForCopiesRequest;
import io.gossip.v1.KeyValueServiceApplyResponse;
import io.gossip.v1.Retry;
import io.gossip.v1.Session;
import io.grpc.MethodDescriptor;
import io.grpc.protobuf.ProtoMethodDescriptorSupplier;
import io.grpc.protobuf.StatusProto;
import java.util.Base64;
import java.util.Optional;

/**
 * What a view does with its writes. This is the one place that feeds a receipt.
 *
 * @param receipt collects the writes; may be null
 * @param copies the wait that follows each write; may be null
 */
record WriteConcern(Receipt receipt, ClusterServiceWaitForCopiesRequest copies) {
  static final WriteConcern NONE = new WriteConcern(null, null);

  /** Whether a wait for copies must cover a method: every write whose single response has a session. */
  static boolean isProvable(MethodDescriptor<?, ?> method) {
    return method.getType().serverSendsOneMessage() && Calls.findRule(method) != Retry.RETRY_READ_ONLY
        && method.getSchemaDescriptor() instanceof ProtoMethodDescriptorSupplier schema
        && schema.getMethodDescriptor().getOutputType().findFieldByName("session") != null;
  }

  /** Records the response or the error of a provable write, and returns the wait that must follow. */
  Optional<ClusterServiceWaitForCopiesRequest> recordWrite(Object response, GossipException error) {
    Optional<Session> written = error == null ? readSession(response) : readPartialUpload(error);
    if (receipt != null) {
      written.ifPresent(receipt::add);
    }
    if (written.isEmpty() && error != null && error.mayHaveTakenEffect()) {
      countUnknown(1);
    }
    return written.filter(_ -> copies != null).map(session -> copies.toBuilder().setSession(session).build());
  }

  void countUnknown(int change) {
    if (receipt != null) {
      receipt.unknownWrites.addAndGet(change);
    }
  }

  static GossipException describeUnknownWrite() {
    var status = com.google.rpc.Status.newBuilder().setCode(Code.DATA_LOSS_VALUE)
        .setMessage("a write of this receipt has an unknown outcome or no longer fits into it, so no wait for copies can prove it; "
            + "repeat the writes through withCopies, or through withReceipt with a new receipt")
        .addDetails(Any.pack(ErrorInfo.newBuilder().setDomain("gossip-grpc").setReason("SESSION_LOST").build()));
    return GossipException.from(StatusProto.toStatusRuntimeException(status.build()));
  }

  /** Adds the writes of the receipt to a request that takes a session and has none. */
  Message addSession(Message request) {
    var session = Optional.ofNullable(receipt).flatMap(Receipt::session);
    var field = request.getDescriptorForType().findFieldByName("session");
    return session.isEmpty() || field == null || request.hasField(field) ? request : request.toBuilder().setField(field, session.get()).build();
  }

  private static Optional<Session> readSession(Object response) {
    // After a conflict, the session names the write of another caller.
    if (!(response instanceof Message message) || (response instanceof KeyValueServiceApplyResponse applied && applied.hasConflict())) {
      return Optional.empty();
    }
    return Optional.of((Session) message.getField(message.getDescriptorForType().findFieldByName("session")));
  }

  /** Returns the token of the batches that a failed PutMany has written. */
  private static Optional<Session> readPartialUpload(GossipException error) {
    var details = error.metadata();
    try {
      boolean isPartial = details.containsKey("written") && details.containsKey("session");
      return isPartial ? Optional.of(Session.parseFrom(Base64.getUrlDecoder().decode(details.get("session")))) : Optional.empty();
    } catch (InvalidProtocolBufferException | IllegalArgumentException _) {
      return Optional.empty(); // a malformed token must not hide the error
    }
  }
}
