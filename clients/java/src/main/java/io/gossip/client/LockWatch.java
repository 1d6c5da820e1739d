package io.gossip.client;

import io.gossip.v1.Hold;
import io.gossip.v1.LockServiceGetLockRequest;
import io.gossip.v1.LockServiceGetLockResponse;
import io.gossip.v1.LockServiceGrpc;
import java.time.Duration;
import java.util.Objects;
import java.util.Optional;
import java.util.function.Consumer;

/** The holds of a lock, such as the leaders of a service, as the connected node knows them. It may skip a hold that ends at once. */
public final class LockWatch extends ResumingStream {
  private static final long MAX_POLL_MILLIS = 10_000;

  private final String name;
  private final Consumer<Optional<Hold>> onChange;
  private Long token; // null before the first response, and 0 while the lock is free

  LockWatch(Connection connection, String name, Consumer<Optional<Hold>> onChange, Consumer<GossipException> onDenied) {
    super(connection, "watch of the lock " + name, Objects.requireNonNull(onDenied, "onDenied"));
    this.name = Objects.requireNonNull(name, "name");
    this.onChange = Objects.requireNonNull(onChange, "onChange");
  }

  /** Returns a request that the node answers once the lock no longer has this token, or after some time. */
  static LockServiceGetLockRequest describePoll(String name, long token, long millis) {
    var wait = Duration.ofMillis(Math.clamp(millis, 1, MAX_POLL_MILLIS));
    return LockServiceGetLockRequest.newBuilder().setName(name).setAfterToken(token).setWait(Times.toMessage(wait)).build();
  }

  @Override
  void followAt(Link link) throws InterruptedException {
    var request = token == null ? LockServiceGetLockRequest.newBuilder().setName(name).build() : describePoll(name, token, MAX_POLL_MILLIS);
    try (var call = newCallContext()) {
      follow(link, call, LockServiceGrpc.getGetLockMethod(), request, this::apply);
    }
  }

  private void apply(LockServiceGetLockResponse response) {
    if (token == null || token != response.getHold().getToken()) {
      token = response.getHold().getToken();
      markReady();
      notifyListener(() -> onChange.accept(response.hasHold() ? Optional.of(response.getHold()) : Optional.empty()));
    }
  }
}
