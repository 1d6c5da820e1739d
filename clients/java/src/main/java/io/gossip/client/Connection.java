package io.gossip.client;

import static java.lang.System.Logger.Level.INFO;
import static java.lang.System.Logger.Level.WARNING;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.stream.Collectors.joining;

import io.gossip.client.Link.Health;
import io.grpc.CallOptions;
import io.grpc.Context;
import io.grpc.Contexts;
import io.grpc.Deadline;
import io.grpc.Status;
import java.time.Duration;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Executor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;

/**
 * Chooses the one node that all calls and streams use.
 *
 * <p>While the current node is not good, a thread dials the addresses in turn, and moves to the first better node. It keeps the
 * current link until then, because that node may recover, or may still be the best.
 */
final class Connection {
  static final System.Logger LOG = System.getLogger("io.gossip.client");

  private static final Duration CHECK_INTERVAL = Duration.ofMillis(200);
  private static final Duration MIN_STAY = Duration.ofSeconds(5);
  private static final int DIALS_OF_ONE_ADDRESS = 3; // in a round, because that address may lead to several nodes
  private static final Duration WARM_UP = Duration.ofSeconds(5);
  private static final Duration RELOAD_INTERVAL = Duration.ofSeconds(1);

  /** Runs the search, the streams and the listeners. It is never shut down, because listeners must still learn of the close. */
  final Executor threads = new ThreadPoolExecutor(0, Integer.MAX_VALUE, 5, TimeUnit.SECONDS, new SynchronousQueue<>(), Connection::newThread);
  final LockWaiters lockWaiters = new LockWaiters();
  final Waits waits = new Waits(Connection::newThread);

  private final Settings settings;
  private final Credentials credentials;
  private final List<Link> candidates = new ArrayList<>();
  private final List<Link> retired = new ArrayList<>();
  private final Deadline warmAt;
  private final Map<String, GossipException> problems = new LinkedHashMap<>(); // of this search, by address
  private volatile Link current;
  private Credentials.Identity unaccepted; // the last one about which the client has warned
  private int dials; // of this search
  private Deadline nextDial = Times.after(Duration.ZERO);
  private Deadline stagger = nextDial;
  private Deadline staysUntil = nextDial; // in spite of rejections
  private Deadline nextReload = nextDial;
  private volatile boolean isClosed;
  private String closeCause;

  Connection(Settings settings) {
    this.settings = settings;
    credentials = new Credentials(settings);
    candidates.add(dial(credentials.current())); // here, so that the application gets the error of an unusable file
    warmAt = Times.after(WARM_UP);
    threads.execute(this::run);
  }

  /** Returns the link in use, once its node responds. Fails without waiting if all nodes reject this client. */
  synchronized Link awaitLink(Deadline deadline) throws InterruptedException {
    await(() -> isUp() || isRefused(), deadline);
    if (!isUp()) {
      throw problem();
    }
    return current;
  }

  /** Like {@link #awaitLink}, without blocking. */
  void whenLinked(Deadline deadline, Context context, Consumer<Link> onLink, Consumer<GossipException> onFailure) {
    if (isUp()) {
      onLink.accept(current);
      return;
    }
    waits.add(() -> isClosed || isUp() || isRefused(), deadline, context, () -> {
      if (context.isCancelled() && !deadline.isExpired()) {
        onFailure.accept(new GossipException(Contexts.statusFromCancelled(context), null, false));
      } else if (isUp()) {
        onLink.accept(current);
      } else {
        onFailure.accept(problem());
      }
    });
  }

  /** Returns where the listener of a stub's call runs. A direct executor must not get the thread that all calls share. */
  Executor chooseExecutor(CallOptions options) {
    Executor given = options.getExecutor();
    return given == null ? threads : task -> threads.execute(() -> given.execute(task));
  }

  boolean isUp() {
    return !isClosed && current != null && current.health() != Health.DOWN;
  }

  boolean isClosed() {
    return isClosed;
  }

  /** Why no node is available. */
  synchronized GossipException problem() {
    if (isClosed) {
      return new GossipException(Status.CANCELLED, closeCause);
    }
    var all = new LinkedHashMap<String, GossipException>();
    candidates.forEach(link -> all.put(link.address, link.problem()));
    if (current != null) {
      all.put(current.address, current.problem());
    }
    all.putAll(problems);
    String message = all.values().stream().map(one -> one.getStatus().getDescription()).collect(joining("; ", "no node is available: ", ""));
    if (!isRefused()) {
      return new GossipException(Status.UNAVAILABLE, message);
    }
    var refusal = problems.values().iterator().next();
    return new GossipException(refusal.getStatus().withDescription(message), refusal.getTrailers(), false);
  }

  /** Takes note of a failed call or stream. */
  synchronized void report(Link link, GossipException error) {
    if (error.suggestsAnotherNode() && staysUntil.isExpired()) {
      link.hasRejected = true;
    } else if (error.reason().equals("UNAUTHENTICATED")) { // a new link reads the token file again
      link.isExpiring = true;
      link.hasRejected = true; // and another node may have a newer access file
    }
    notifyAll();
  }

  /** Backs off before a retry, but no longer than until the link is replaced. */
  synchronized void awaitRetry(Link link, GossipException error, int failures, Deadline deadline) throws InterruptedException {
    await(() -> link != null && link != current, findBackoffEnd(error, failures).minimum(deadline));
  }

  /** Like {@link #awaitRetry}, without blocking. */
  void afterBackoff(Link link, GossipException error, int failures, Deadline deadline, Context context, Runnable action) {
    waits.add(() -> isClosed || link != current, findBackoffEnd(error, failures).minimum(deadline), context, action);
  }

  private static Deadline findBackoffEnd(GossipException error, int failures) {
    return Times.after(Times.backoff(failures, Duration.ofSeconds(error.isPermanent() ? 10 : 1)).plus(error.retryDelay()));
  }

  private static Thread newThread(Runnable task) {
    var thread = new Thread(task, "gossip-grpc");
    thread.setDaemon(true);
    return thread;
  }

  /** The cause is the message with which later calls fail. */
  synchronized void close(String cause) {
    closeCause = isClosed ? closeCause : cause;
    isClosed = true;
    endSearch();
    if (current != null) {
      current.retire();
      retired.add(current);
    }
    retired.forEach(link -> link.channel.shutdownNow());
    wake();
  }

  private synchronized void await(BooleanSupplier condition, Deadline deadline) throws InterruptedException {
    while (!isClosed && !condition.getAsBoolean() && !deadline.isExpired()) {
      NANOSECONDS.timedWait(this, deadline.timeRemaining(NANOSECONDS));
    }
  }

  private synchronized void wake() {
    notifyAll();
    waits.checkConditions();
  }

  private synchronized boolean isRefused() {
    return problems.keySet().containsAll(settings.addresses()) && problems.values().stream().allMatch(GossipException::isPermanent);
  }

  private synchronized void run() {
    while (!isClosed) {
      checkCredentials();
      if (current != null && current.health() == Health.GOOD && !current.isExpiring && !current.hasRejected) {
        endSearch();
      } else {
        search();
      }
      try {
        wait(CHECK_INTERVAL.toMillis());
      } catch (InterruptedException stopped) {
        close("the client is closed, because its thread was interrupted");
      }
    }
  }

  private void checkCredentials() {
    if (current != null && nextReload.isExpired()) {
      nextReload = Times.after(RELOAD_INTERVAL);
      if (!credentials.reload().equals(current.identity)) {
        current.isExpiring = true;
      }
    }
  }

  private void search() {
    for (Link candidate : List.copyOf(candidates)) {
      if (candidate.isConnecting()) {
        continue;
      }
      candidates.remove(candidate);
      if (isBetter(candidate)) {
        moveTo(candidate);
        return;
      }
      recordProblem(candidate.address, candidate.problem());
      discard(candidate);
    }
    // The first connection of a JVM loads classes for seconds, and should not lose against a less preferred address for that.
    boolean isCold = current == null && !warmAt.isExpired();
    if (!nextDial.isExpired() || (!candidates.isEmpty() && (isCold || !stagger.isExpired()))) {
      return;
    }
    if (current != null && current.hasRejected && round() > 0) { // no other node is better, until the next rejection
      current.hasRejected = false;
      return;
    }
    String address = nextAddress();
    try {
      candidates.add(dial(credentials.reload()));
    } catch (RuntimeException error) { // Netty may reject files that the JDK can read
      recordProblem(address, new GossipException(Status.UNAVAILABLE, address + ": " + error));
    }
  }

  private boolean isBetter(Link candidate) {
    Health here = current == null ? Health.DOWN : current.health();
    Health there = candidate.health();
    if (there != here) { // a degraded node is the last resort
      return there.compareTo(here) > 0 && (there == Health.GOOD || round() > 0);
    }
    if (there == Health.DOWN) {
      return false;
    }
    if (candidate.nodeId().equals(current.nodeId())) {
      return current.isExpiring;
    }
    // Behind one address, a renewal looks for its own node for a round.
    return (there == Health.GOOD && current.hasRejected) || (current.isExpiring && round() > 0);
  }

  private int round() {
    return dials / (settings.addresses().size() > 1 ? settings.addresses().size() : DIALS_OF_ONE_ADDRESS);
  }

  /** The addresses in order of preference. That of the current link comes last, but a healthy link is renewed at its own. */
  private String nextAddress() {
    if (current != null && current.isExpiring && !current.hasRejected && current.health() == Health.GOOD) {
      return current.address;
    }
    var order = new ArrayList<>(settings.addresses());
    if (current != null && order.remove(current.address)) {
      order.add(current.address);
    }
    return order.get(dials % order.size());
  }

  private Link dial(Credentials.Identity identity) {
    String address = nextAddress();
    dials++;
    try {
      return new Link(address, settings, identity, current == null ? null : current.cluster(), this::wake);
    } finally {
      stagger = Times.after(Duration.ofSeconds(1 + Math.min(round(), 3)));
      nextDial = Times.after(round() == 0 ? Duration.ZERO : Times.backoff(round(), Duration.ofSeconds(isUp() || isRefused() ? 4 : 1)));
    }
  }

  private void recordProblem(String address, GossipException problem) {
    if (problems.put(address, problem) == null && !isUp() && problems.keySet().containsAll(settings.addresses())) {
      LOG.log(WARNING, problem().getMessage());
    } else if (isUp() && !credentials.current().equals(current.identity) && !credentials.current().equals(unaccepted)) {
      unaccepted = credentials.current();
      LOG.log(WARNING, "keeping the previous connection, because no node has accepted the new credentials: " + problem.getMessage());
    }
    wake();
  }

  private void moveTo(Link next) {
    if (current != null) {
      LOG.log(INFO, "moving to the node " + next.nodeId() + " at " + next.address + ", from " + current.problem().getStatus().getDescription());
      if (current.hasRejected && current.health() == Health.GOOD) { // every node may reject the request
        staysUntil = Times.after(MIN_STAY);
      }
      current.retire();
      retired.removeIf(link -> link.channel.isTerminated());
      retired.add(current);
    }
    current = next;
    endSearch();
    nextDial = Times.after(Times.backoff(1, Duration.ofSeconds(1))); // the next connection may fail at once too
    wake();
  }

  private void endSearch() {
    candidates.forEach(Connection::discard);
    candidates.clear();
    problems.clear();
    dials = 0;
  }

  private static void discard(Link link) {
    link.retire();
    link.channel.shutdownNow();
  }
}
