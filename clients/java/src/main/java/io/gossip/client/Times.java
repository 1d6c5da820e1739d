package io.gossip.client;

import io.grpc.Context;
import io.grpc.Deadline;
import java.time.Duration;
import java.time.Instant;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;

/** Conversions between the time types of Java, gRPC and Protobuf, and the backoff. */
final class Times {
  static final Duration FOREVER = Duration.ofDays(36_500);

  private Times() {}

  static Deadline after(Duration duration) {
    return Deadline.after(TimeUnit.NANOSECONDS.convert(duration), TimeUnit.NANOSECONDS);
  }

  /** A gRPC server's handler passes its own deadline on. */
  static Deadline forCall(Duration timeout) {
    Deadline inherited = Context.current().getDeadline();
    return inherited == null ? after(timeout) : inherited.minimum(after(timeout));
  }

  static void pause(long millis) {
    try {
      Thread.sleep(millis);
    } catch (InterruptedException interrupted) {
      throw GossipException.afterInterrupt();
    }
  }

  static Duration toDuration(com.google.protobuf.Duration duration) {
    return Duration.ofSeconds(duration.getSeconds(), duration.getNanos());
  }

  static Instant toInstant(com.google.protobuf.Timestamp time) {
    return Instant.ofEpochSecond(time.getSeconds(), time.getNanos());
  }

  static com.google.protobuf.Duration toMessage(Duration duration) {
    return com.google.protobuf.Duration.newBuilder().setSeconds(duration.getSeconds()).setNanos(duration.getNano()).build();
  }

  /** Doubles from 100 ms up to a limit, with jitter, so that the clients of a failed node do not arrive together. */
  static Duration backoff(int failures, Duration limit) {
    long millis = Math.min(100L << Math.min(failures, 10), limit.toMillis());
    return Duration.ofMillis(ThreadLocalRandom.current().nextLong(millis / 2, millis + 1));
  }
}
