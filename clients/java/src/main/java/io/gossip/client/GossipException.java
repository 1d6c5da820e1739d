package io.gossip.client;

import com.google.protobuf.Any;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Message;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.ProtoUtils;
import java.security.cert.CertificateException;
import java.time.Duration;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.regex.Pattern;

/** A failed call or stream. Decide by {@link #reason()} and {@link #mayHaveTakenEffect()}, because messages may change. */
public final class GossipException extends StatusRuntimeException {
  private static final long serialVersionUID = 1;
  private static final Metadata.Key<com.google.rpc.Status> DETAILS =
      Metadata.Key.of("grpc-status-details-bin", ProtoUtils.metadataMarshaller(com.google.rpc.Status.getDefaultInstance()));
  // A node cannot know that a service is newer than itself, so it suspects a wrong port.
  private static final Pattern UNKNOWN_SERVICE = Pattern.compile("^this port is for clients, .*; (version \\S+ has no method \\S+) there$");
  // If the last cause of a handler's exception has one of these phrases, Spring assumes that the browser has gone, and responds with 200.
  private static final Pattern DISCONNECT = Pattern.compile("connection reset|broken pipe", Pattern.CASE_INSENSITIVE);

  private final boolean mayHaveTakenEffect;

  GossipException(Status status, Metadata trailers, boolean mayHaveTakenEffect) {
    super(status, trailers == null ? new Metadata() : trailers);
    this.mayHaveTakenEffect = mayHaveTakenEffect;
  }

  /** An error that the client has raised by itself, without sending anything. */
  GossipException(Status status, String message) {
    this(status.withDescription(message), null, false);
  }

  static GossipException aborted(String reason, String message) {
    return withReason(Status.ABORTED, reason, message);
  }

  /** Returns an error that the client has found by itself, in the form of a node's error. */
  static GossipException withReason(Status status, String reason, String message) {
    var trailers = new Metadata();
    var info = ErrorInfo.newBuilder().setDomain("gossip-grpc").setReason(reason).build();
    trailers.put(DETAILS, com.google.rpc.Status.newBuilder().setCode(status.getCode().value()).setMessage(message).addDetails(Any.pack(info)).build());
    return new GossipException(status.withDescription(message), trailers, false);
  }

  /** Returns the error of an interrupted wait, and restores the thread's flag. */
  static GossipException afterInterrupt() {
    Thread.currentThread().interrupt();
    return new GossipException(Status.CANCELLED, "the thread was interrupted");
  }

  /** Converts the error of a stub that uses {@link GossipClient#channel()}. */
  public static GossipException from(Throwable error) {
    for (Throwable cause = error; cause != null; cause = cause.getCause()) {
      if (cause instanceof GossipException known) {
        return known;
      }
    }
    var failure = new GossipException(Status.fromThrowable(error), Status.trailersFromThrowable(error), false);
    return failure.withEffect(failure.leavesDoubt());
  }

  /** The node's reason, such as {@code PERMISSION_DENIED}. Empty if the error comes from gRPC, a proxy or the client. */
  public String reason() {
    return findDetail(ErrorInfo.class).map(ErrorInfo::getReason).orElse("");
  }

  /** The details that the reason comes with. */
  public Map<String, String> metadata() {
    return findDetail(ErrorInfo.class).map(ErrorInfo::getMetadataMap).orElse(Map.of());
  }

  /** Whether any attempt of the call may have changed data. If not, the call is safe to make again. */
  public boolean mayHaveTakenEffect() {
    return mayHaveTakenEffect;
  }

  @Override
  public String getMessage() {
    return DISCONNECT.matcher(super.getMessage()).replaceAll(phrase -> phrase.group().replace(' ', '-'));
  }

  /** The cause, except for a broken connection, which only {@code getStatus().getCause()} returns. */
  @Override
  public synchronized Throwable getCause() {
    Throwable last = findLastCause();
    return last != null && DISCONNECT.matcher(String.valueOf(last.getMessage())).find() ? null : super.getCause();
  }

  GossipException withEffect(boolean isPossible) {
    return new GossipException(getStatus(), getTrailers(), isPossible);
  }

  /** Adds a context and gRPC's underlying cause to the message, which often says only "io exception". */
  GossipException describe(String context) {
    Throwable cause = findLastCause();
    String description = String.valueOf(getStatus().getDescription()).lines().findFirst().orElse(""); // Netty appends its internals
    description = UNKNOWN_SERVICE.matcher(description).replaceFirst("the node is too old for this call: $1; upgrade all nodes first");
    String message = context + ": " + description + (cause == null || cause.getMessage() == null ? "" : " (" + cause.getMessage() + ")");
    if (hasBadCertificate()) {
      message += "; the node's certificate does not match the client's CA and server name";
    }
    return new GossipException(getStatus().withDescription(message), getTrailers(), mayHaveTakenEffect);
  }

  /** Whether a write that was sent may have been applied in spite of this error. */
  boolean leavesDoubt() {
    if (!metadata().getOrDefault("written", "0").equals("0")) { // the earlier batches of PutMany
      return true;
    }
    return reason().isEmpty() ? !isPermanent() && !isUnstarted() : Set.of("OUTCOME_UNKNOWN", "NOT_ON_DISK", "INTERNAL").contains(reason());
  }

  /** Whether a call has provably not run, although it was given to a connection. */
  boolean isUnstarted() {
    String description = String.valueOf(getStatus().getDescription());
    return switch (getStatus().getCode()) {
      case CANCELLED -> description.equals("CANCELLED"); // from the queue of a grpcio server that stops (grpc/grpc#41785)
      case UNAVAILABLE -> description.contains("HTTP/2 error code: REFUSED_STREAM"); // gRPC repeats such a call only once
      default -> false;
    };
  }

  /** Whether a retry would fail in the same way, until the request or the configuration changes. */
  boolean isPermanent() {
    if (!reason().isEmpty()) {
      return findDetail(RetryInfo.class).isEmpty() && !Set.of("NO_MAJORITY", "MEMBER_UNREACHABLE", "FOREIGN_CLUSTER").contains(reason());
    }
    return switch (getStatus().getCode()) {
      case INVALID_ARGUMENT, NOT_FOUND, UNIMPLEMENTED, UNAUTHENTICATED, PERMISSION_DENIED -> true;
      case RESOURCE_EXHAUSTED -> getMessage().contains("larger than max"); // otherwise an overloaded server
      default -> hasBadCertificate();
    };
  }

  /** Whether a later call may succeed although nobody changes the request or a setting. */
  boolean isOutage() {
    var codes = Set.of(Status.Code.UNAVAILABLE, Status.Code.DEADLINE_EXCEEDED, Status.Code.RESOURCE_EXHAUSTED);
    return reason().isEmpty() ? !isPermanent() : codes.contains(getStatus().getCode()) || reason().equals("OUTCOME_UNKNOWN");
  }

  /** Whether another node may accept what this one has rejected. After the excepted reasons, the node itself is healthy. */
  boolean suggestsAnotherNode() {
    return !isPermanent() && !Set.of("", "MEMBER_UNREACHABLE", "QUEUE_LIMIT", "SLOW_WATCHER").contains(reason());
  }

  Duration retryDelay() {
    return findDetail(RetryInfo.class).map(info -> Times.toDuration(info.getRetryDelay())).orElse(Duration.ZERO);
  }

  private Throwable findLastCause() {
    Throwable cause = getStatus().getCause();
    while (cause != null && cause.getCause() != null) {
      cause = cause.getCause();
    }
    return cause;
  }

  private boolean hasBadCertificate() {
    Throwable cause = getStatus().getCause();
    while (cause != null && !(cause instanceof CertificateException)) {
      cause = cause.getCause();
    }
    return cause != null;
  }

  private <T extends Message> Optional<T> findDetail(Class<T> type) {
    try {
      var details = getTrailers().get(DETAILS);
      for (Any detail : (details == null ? com.google.rpc.Status.getDefaultInstance() : details).getDetailsList()) {
        if (detail.is(type)) {
          return Optional.of(detail.unpack(type));
        }
      }
      return Optional.empty();
    } catch (InvalidProtocolBufferException | IllegalArgumentException malformed) {
      return Optional.empty(); // so the error counts as one without a reason
    }
  }
}
