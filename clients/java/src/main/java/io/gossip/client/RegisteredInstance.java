package io.gossip.client;

import static java.lang.System.Logger.Level.WARNING;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.gossip.v1.DiscoveryServiceGrpc;
import io.gossip.v1.DiscoveryServiceHoldRequest;
import io.gossip.v1.Registration;
import io.grpc.Context;
import java.util.concurrent.CompletableFuture;

/** An instance that stays registered until it is closed, the client is closed, or another client deregisters it. */
public final class RegisteredInstance extends ResumingStream {
  private static final long OVERLAP_SECONDS = 5;

  private final DiscoveryServiceHoldRequest request;
  private Context.CancellableContext accepted; // of the last call that a node has accepted

  RegisteredInstance(Connection connection, Registration registration) {
    super(connection, "registration of " + registration.getService());
    request = DiscoveryServiceHoldRequest.newBuilder().setRegistration(registration).build();
  }

  /** An accepted call outlasts its link. Its node would otherwise remove the instance before the new registration has arrived. */
  @Override
  void followAt(Link link) throws InterruptedException {
    var call = newCallContext();
    try {
      boolean isDeregistered = follow(link, call, DiscoveryServiceGrpc.getHoldMethod(), request, response -> {
        if (accepted != null && accepted != call) {
          CompletableFuture.delayedExecutor(OVERLAP_SECONDS, SECONDS, Runnable::run).execute(accepted::close);
        }
        accepted = call;
        markReady();
      });
      if (isDeregistered) {
        Connection.LOG.log(WARNING, "another client has deregistered the instance of " + request.getRegistration().getService());
        close();
      }
    } finally {
      if (accepted != call) {
        call.close();
      }
    }
  }
}
