package io.gossip.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.Context;
import io.grpc.Deadline;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadFactory;
import java.util.function.BooleanSupplier;

/** Lets any number of calls wait for conditions with one thread, which never runs the application's listeners. */
final class Waits {
  /** Its thread ends when it is idle, so it needs no shutdown, and calls can still fail after the client is closed. */
  final ScheduledThreadPoolExecutor executor;

  private final Map<Runnable, BooleanSupplier> waiting = new LinkedHashMap<>(); // only for that thread

  Waits(ThreadFactory threads) {
    executor = new ScheduledThreadPoolExecutor(1, threads);
    executor.setKeepAliveTime(5, SECONDS);
    executor.allowCoreThreadTimeOut(true);
    executor.setRemoveOnCancelPolicy(true);
  }

  /** Runs an action once: when the condition holds, the deadline passes, or the context is cancelled. */
  void add(BooleanSupplier condition, Deadline deadline, Context context, Runnable action) {
    executor.execute(() -> {
      var wait = new Wait(context, action);
      waiting.put(wait, condition);
      wait.timer = executor.schedule(wait, condition.getAsBoolean() ? 0 : deadline.timeRemaining(NANOSECONDS), NANOSECONDS);
      context.addListener(wait, executor);
    });
  }

  void checkConditions() {
    executor.execute(() -> waiting.keySet().stream().filter(wait -> waiting.get(wait).getAsBoolean()).toList().forEach(Runnable::run));
  }

  private final class Wait implements Runnable, Context.CancellationListener {
    private final Context context;
    private final Runnable action;
    private Future<?> timer;

    Wait(Context context, Runnable action) {
      this.context = context;
      this.action = action;
    }

    @Override
    public void cancelled(Context ended) {
      run();
    }

    @Override
    public void run() {
      if (waiting.remove(this) != null) {
        timer.cancel(false);
        context.removeListener(this);
        action.run();
      }
    }
  }
}
