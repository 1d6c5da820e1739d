package io.gossip.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.gossip.v1.Check;
import io.gossip.v1.CheckResult;
import io.gossip.v1.CheckStatus;
import io.gossip.v1.Instance;
import io.gossip.v1.InstanceRegistration;
import io.gossip.v1.Registration;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.stream.Collectors;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;

/** Permanent registrations and their checks. `make clients` runs this with a node at GOSSIP_ADDRESS. */
@Timeout(60)
@EnabledIfEnvironmentVariable(named = "GOSSIP_ADDRESS", matches = ".+")
class CatalogTest {
  @AutoClose
  private final GossipClient client = GossipClient.connect();

  private static Check heartbeat(String id) {
    return Check.newBuilder().setId(id).setHeartbeat(Times.toMessage(Duration.ofHours(1))).setInitialStatus(CheckStatus.CHECK_STATUS_PASSING).build();
  }

  private static Registration.Builder role(String service, String id) {
    return Registration.newBuilder().setService(service).setPort(80).setId(id).addTags(id);
  }

  /** Waits for the tags, weight and cause of the healthy instances. */
  private void await(String service, String wanted) throws InterruptedException {
    while (!client.resolve(service).stream().map(one -> one.getTagsList() + " " + one.getWeight() + " " + one.getCause()).collect(Collectors.joining()).equals(wanted)) {
      Thread.sleep(20);
    }
  }

  @Test
  void worstCheckOfARegistrationOrItsMachineDecides() throws Exception {
    var registration = Registration.newBuilder().setService("Order_Service").addChecks(heartbeat("queue")).addChecks(heartbeat("db")).setWarningWeight(5).build();
    client.registerPermanently(registration);
    await("order_service", "[] 100 ");
    assertTrue(client.heartbeat(registration, CheckReport.warning("db", "slow")));
    await("order_service", "[] 5 db: slow");
    var listed = client.listInstances("order_service").toList().getFirst();
    assertTrue(listed.getHasWarning());
    assertEquals(List.of("", "slow"), listed.getRegistrations(0).getChecksList().stream().map(CheckResult::getOutput).sorted().toList());

    client.registerMachineCheck(heartbeat("disk"));
    assertTrue(client.heartbeatMachine(CheckReport.critical("disk", "full")));
    await("order_service", "");
    assertEquals(List.of("full"), client.listMachineChecks().map(one -> one.getCheck().getOutput()).toList());
    assertTrue(client.deregisterMachineCheck("disk"));
    await("order_service", "[] 5 db: slow");
  }

  @Test
  void idSelectsOneOfTwoRolesOnAPort() throws Exception {
    for (String id : List.of("read", "write")) {
      client.registerPermanently(role("db", id).setCheck(heartbeat(id)).build());
    }
    client.heartbeat(role("db", "write").build(), "demoted");
    await("db", "[read] 100 ");
    assertTrue(client.deregister(role("db", "read").build()));
    assertEquals(List.of("write"), client.listInstances("db").flatMap(one -> one.getRegistrationsList().stream()).map(InstanceRegistration::getId).toList());

    client.register(role("web", "read").build());
    client.register(role("Web", "write").build());
    client.register(role("web", "write").build()).drain(Duration.ZERO);
    await("web", "[read] 100 ");
  }

  @Test
  void watchReplacesAnInstanceWhoseNameChangesItsCase() throws Exception {
    var lists = new LinkedBlockingQueue<List<Instance>>();
    client.watchService("hosted", lists::add);
    for (String name : List.of("hosted", "HOSTED")) {
      client.registerExternal("cloud", role(name, "main").setAddress("192.0.2.1").build());
      List<Instance> found = List.of();
      while (found.stream().noneMatch(one -> one.getService().equals(name))) {
        found = lists.take();
      }
      assertEquals(List.of("cloud true"), found.stream().map(one -> one.getNodeId() + " " + one.getIsExternal()).toList());
    }
  }
}
