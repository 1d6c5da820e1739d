package shop;

import io.gossip.client.*;
import io.gossip.v1.*;
import io.grpc.*;
import java.time.Duration;
import org.springframework.boot.CommandLineRunner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import tools.jackson.databind.ObjectMapper;

@SpringBootApplication
public class App {
  record Order(int total) {}

  @Bean
  GossipClient gossip() {
    return GossipClient.connect().withTimeout(Duration.ofMinutes(1));
  }

  @Bean
  CommandLineRunner recipes(GossipClient client, ObjectMapper json) {
    return _ -> {
      // RECIPES

      var entry = KeyValueServiceGrpc.newBlockingStub(channel).get(KeyValueServiceGetRequest.newBuilder().setKey("orders/7").build()).getEntry();
      System.out.println(order.total() + " " + allowed + " " + entry.getKey());
    };
  }

  public static void main(String[] args) {
    SpringApplication.run(App.class, args).close();
  }
}
