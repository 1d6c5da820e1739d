package io.gossip.client;

import static java.lang.System.Logger.Level.WARNING;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.gossip.v1.DiscoveryServiceGrpc;
import io.gossip.v1.DiscoveryServiceHoldRequest;
import io.gossip.v1.Registration;
import io.grpc.Context;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.concurrent.CompletableFuture;

/** An instance that stays registered until it is closed, the client is closed, or another client deregisters it. */
public final class RegisteredInstance extends ResumingStream {
  private static final long OVERLAP_SECONDS = 5;
  private static final int MAX_EARLIER_CALLS = 16;

  private final DiscoveryServiceHoldRequest request;
  private final Deque<Context.CancellableContext> earlierCalls = new ArrayDeque<>(); // at nodes that the client has left

  RegisteredInstance(Connection connection, Registration registration) {
    super(connection, "registration of " + registration.getService());
    request = DiscoveryServiceHoldRequest.newBuilder().setRegistration(registration).build();
  }

  /** Even an unanswered call outlasts its link, or its node could remove the instance before the new registration has arrived. */
  @Override
  void followAt(Link link) throws InterruptedException {
    var call = newCallContext();
    try {
      boolean isDeregistered = follow(link, call, DiscoveryServiceGrpc.getHoldMethod(), request, response -> {
        while (!earlierCalls.isEmpty()) {
          CompletableFuture.delayedExecutor(OVERLAP_SECONDS, SECONDS, Runnable::run).execute(earlierCalls.remove()::close);
        }
        markReady();
      });
      if (isDeregistered) {
        Connection.LOG.log(WARNING, "another client has deregistered the instance of " + request.getRegistration().getService());
        close();
      }
    } catch (GossipException error) {
      call.close();
      throw error;
    }
    earlierCalls.add(call);
    if (earlierCalls.size() > MAX_EARLIER_CALLS) {
      earlierCalls.remove().close();
    }
  }
}
