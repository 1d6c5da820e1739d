package io.gossip.client;

import static java.util.concurrent.TimeUnit.SECONDS;

import io.gossip.v1.DiscoveryServiceGrpc;
import io.gossip.v1.DiscoveryServiceWatchRequest;
import io.gossip.v1.DiscoveryServiceWatchResponse;
import io.gossip.v1.Instance;
import io.gossip.v1.InstanceCause;
import io.gossip.v1.InstanceHealth;
import io.gossip.v1.SyncStatus;
import io.grpc.Deadline;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Consumer;

/**
 * The healthy instances of a service.
 *
 * <p>After a restart, nodes sync before the instances have registered again. So an instance that the watch no longer finds after
 * a reconnect stays in the list until the node has been in sync for 10 seconds. One that a partitioned node removes stays for up
 * to 10 seconds too.
 */
public final class ServiceWatch extends ResumingStream {
  private static final Duration REREGISTRATION_PERIOD = Duration.ofSeconds(10);
  private static final long MAX_SYNC_EXTENSION_SECONDS = 4;

  private record Key(String service, String address, int port) {
    Key(Instance instance) {
      this(instance.getService().toLowerCase(Locale.ROOT), instance.getAddress(), instance.getPort());
    }
  }

  private final DiscoveryServiceWatchRequest request;
  private final StateListener listener;
  private final List<Instance> parts = new ArrayList<>();
  private final Map<Key, Instance> listed = new HashMap<>();
  private final Map<Key, Instance> missing = new HashMap<>();
  private Map<String, Integer> zoneRanks = Map.of();
  private Deadline periodEnd; // null until this call's first list
  private Deadline missingUntil;
  private Map<Key, Instance> published;
  private volatile List<Instance> instances = List.of();

  ServiceWatch(Connection connection, DiscoveryServiceWatchRequest request, Consumer<List<Instance>> onChange, Consumer<GossipException> onDenied) {
    super(connection, "watch of " + request.getService(), Objects.requireNonNull(onDenied, "onDenied"));
    this.request = request.toBuilder().setReportSync(true).setAllowDeltas(true).build();
    listener = new StateListener(this, () -> onChange.accept(instances));
  }

  /**
   * Returns the latest list, nearest first, and equally near instances in a random order by weight. It is empty until the watch is ready.
   *
   * @throws GossipException if the watch has ended because its token has lost the permission
   */
  public List<Instance> instances() {
    checkPermission();
    return instances;
  }

  @Override
  void followAt(Link link) throws InterruptedException {
    periodEnd = null;
    try (var call = newCallContext()) {
      follow(link, call, DiscoveryServiceGrpc.getWatchMethod(), request, this::apply);
    }
  }

  @Override
  void onIdle() {
    if (periodEnd != null && published != null && !missing.isEmpty()) {
      publish();
    }
  }

  private void apply(DiscoveryServiceWatchResponse response) {
    if (response.getUnchanged()) { // a keepalive
      return;
    }
    if (response.getOffset() == 0) {
      parts.clear();
    }
    parts.addAll(response.getInstancesList());
    if (response.getHasMore()) {
      return;
    }
    if (periodEnd == null) {
      periodEnd = Times.after(REREGISTRATION_PERIOD);
      missing.putAll(listed);
    }
    if (!response.getIsDelta()) {
      listed.clear();
    }
    SyncStatus status = response.getSync().getStatus();
    boolean isPartitioned = status == SyncStatus.SYNC_STATUS_ISOLATED || status == SyncStatus.SYNC_STATUS_MINORITY;
    if (isPartitioned && missing.isEmpty()) {
      periodEnd = Times.after(REREGISTRATION_PERIOD);
    }
    for (Instance removed : response.getRemovedList()) {
      Instance known = listed.remove(new Key(removed));
      // A partitioned node does not see the new registration of an instance that has moved away. A restarted node lists a
      // peer's instances from its disk, until that peer is back and doubts them.
      if (known != null && (isPartitioned || removed.getCauseCode() == InstanceCause.INSTANCE_CAUSE_UNVERIFIED)) {
        missing.put(new Key(known), known);
      }
      if (removed.getHealth() == InstanceHealth.INSTANCE_HEALTH_MAINTENANCE) {
        missing.remove(new Key(removed));
      }
    }
    parts.forEach(instance -> listed.put(new Key(instance), instance));
    missing.keySet().removeIf(listed::containsKey);
    missing.values().removeIf(Instance::hasHold); // it may have a successor
    missingUntil = periodEnd;
    if (status == SyncStatus.SYNC_STATUS_IN_SYNC) {
      Deadline settledAt = Times.after(REREGISTRATION_PERIOD.minus(Times.toDuration(response.getSync().getAge())));
      missingUntil = settledAt.minimum(periodEnd.offset(MAX_SYNC_EXTENSION_SECONDS, SECONDS));
    }
    zoneRanks = response.getZoneRanksMap();
    if (published != null || response.getReturning() == 0) { // a new watch has no earlier list to fill the gaps
      publish();
    }
  }

  private void publish() {
    if (missingUntil.isExpired()) {
      missing.clear();
    }
    var all = new HashMap<>(missing);
    all.putAll(listed);
    if (!all.equals(published)) {
      published = all;
      var sorted = new ArrayList<>(all.values());
      // With exponentially distributed lots, an instance comes first in proportion to its weight.
      var lots = new IdentityHashMap<Instance, Double>();
      sorted.forEach(instance -> lots.put(instance, -Math.log(1 - ThreadLocalRandom.current().nextDouble()) / Math.max(instance.getWeight(), 1)));
      sorted.sort(Comparator.<Instance>comparingInt(instance -> zoneRanks.getOrDefault(instance.getZone(), Integer.MAX_VALUE)).thenComparing(lots::get));
      instances = List.copyOf(sorted);
      listener.onChange();
      markReady();
    }
  }
}
