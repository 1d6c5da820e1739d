import io.gossip.v1.*;
import io.grpc.ManagedChannelBuilder;
import java.time.Duration;

class Minimal {
  public static void main(String[] args) {
    var channel = ManagedChannelBuilder.forTarget(args[0]).usePlaintext().build();
    var kv = KeyValueServiceGrpc.newBlockingStub(channel).withDeadlineAfter(Duration.ofSeconds(30));
    var value = Value.newBuilder().setText("hello");
    kv.put(KeyValueServicePutRequest.newBuilder().setKey("greeting").setValue(value).build());
    var response = kv.get(KeyValueServiceGetRequest.newBuilder().setKey("greeting").build());
    System.out.println(response.getEntry().getValue().getText());
    channel.shutdown();
  }
}
