import static org.junit.jupiter.api.Assertions.assertEquals;

import io.gossip.client.GossipClient;
import java.util.Scanner;
import org.junit.jupiter.api.*;

class ShopTest {
  Process node;
  String address;

  @BeforeEach
  void startNode() throws Exception {
    node = new ProcessBuilder("gossip-grpc", "node", "--in-memory", "--log-format", "json",
        "--peer-listen", "127.0.0.1:0", "--client-listen", "127.0.0.1:0").start();
    var log = new Scanner(node.getErrorStream());
    address = log.findAll("\"client_address\": \"(.+?)\"").findFirst().orElseThrow().group(1);
    new Thread(() -> log.forEachRemaining(_ -> {})).start(); // a full pipe would block the node
  }

  @AfterEach
  void stopNode() {
    node.destroy();
  }

  @Test
  void visitsAreCounted() {
    try (var client = GossipClient.builder().addresses(address).build()) {
      assertEquals(1, client.add("visits", 1));
    }
  }
}
