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
  private static final Duration POLL_WAIT = Duration.ofSeconds(10);

  private final String name;
  private final Consumer<Optional<Hold>> onChange;
  private Long token; // null before the first response, and 0 while the lock is free

  LockWatch(Connection connection, String name, Consumer<Optional<Hold>> onChange, Consumer<GossipException> onDenied) {
    super(connection, "watch of the lock " + name, Objects.requireNonNull(onDenied, "onDenied"));
    this.name = Objects.requireNonNull(name, "name");
    this.onChange = Objects.requireNonNull(onChange, "onChange");
  }

  @Override
  void followAt(Link link) throws InterruptedException {
    var request = LockServiceGetLockRequest.newBuilder().setName(name);
    if (token != null) {
      request.setAfterToken(token).setWait(Times.toMessage(POLL_WAIT));
    }
    try (var call = newCallContext()) {
      follow(link, call, LockServiceGrpc.getGetLockMethod(), request.build(), this::apply);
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
