package io.gossip.client;

import com.google.protobuf.Message;
import io.gossip.v1.SyncState;
import io.grpc.Deadline;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.time.Duration;
import java.util.Objects;

/**
 * Notices that a stream's own node has failed, although the heartbeats are healthy. A proxy or mesh may choose a node for each
 * call, and opening the stream again is then the only way to move it. The stream's requests must set {@code report_sync}.
 */
final class Watchdog {
  // A keepalive may be this late. The time doubles until the stream has caught up, since a link may be slow.
  private static final long TOLERANCE_SECONDS = 5;
  // A stream and the heartbeats must disagree for this long, because one node's reports do not arrive together.
  private static final Duration PARTITION_CONFIRMATION = Duration.ofMillis(1500);

  private long toleranceSeconds = TOLERANCE_SECONDS;
  private long silentSeconds;
  private Deadline partitionConfirmedAt; // null unless the stream's node is partitioned

  /** Returns the seconds between keepalives. Proxies close idle streams, and a mirror must soon notice a hung node. */
  static int chooseKeepalive(MethodDescriptor<?, ?> method) {
    return method.getFullMethodName().equals("gossip.v1.KeyValueService/Watch") ? 5 : 20;
  }

  void onOpen() {
    silentSeconds = 0;
    partitionConfirmedAt = null;
  }

  void onResponse(Message response) {
    silentSeconds = 0;
    var field = response.getDescriptorForType().findFieldByName("sync");
    if (field != null && response.hasField(field)) {
      toleranceSeconds = TOLERANCE_SECONDS;
      partitionConfirmedAt = switch (((SyncState) response.getField(field)).getStatus()) {
        case SYNC_STATUS_ISOLATED, SYNC_STATUS_MINORITY, SYNC_STATUS_GAVE_UP ->
            Objects.requireNonNullElse(partitionConfirmedAt, Times.after(PARTITION_CONFIRMATION));
        default -> null;
      };
    }
  }

  /** Throws if the stream should be opened again. Counting idle seconds leaves out the time that a listener or a pause takes. */
  void checkStream(Link link, MethodDescriptor<?, ?> method, boolean wasIdleSecond) {
    if (!link.isInSync()) {
      silentSeconds = 0;
      partitionConfirmedAt = partitionConfirmedAt == null ? null : Times.after(PARTITION_CONFIRMATION);
    } else if (wasIdleSecond && ++silentSeconds >= chooseKeepalive(method) + toleranceSeconds) {
      toleranceSeconds *= 2;
      throw new GossipException(Status.UNAVAILABLE, link.address + ": the stream's node does not respond");
    } else if (partitionConfirmedAt != null && partitionConfirmedAt.isExpired()) {
      throw new GossipException(Status.UNAVAILABLE, link.address + ": the stream's node is partitioned from its cluster");
    }
  }
}
