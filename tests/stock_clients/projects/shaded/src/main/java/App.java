import io.gossip.client.GossipClient;
import java.time.Duration;

public class App {
  public static void main(String[] args) {
    try (var client = GossipClient.connect().withTimeout(Duration.ofMinutes(1))) {
      client.update("key", old -> "value");
      client.add("visits", 1);
      System.out.println(client.mirror("k").get("key").orElseThrow() + " " + com.google.protobuf.RuntimeVersion.MAJOR);
    }
  }
}
