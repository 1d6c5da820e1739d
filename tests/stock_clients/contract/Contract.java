import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.stream.Collectors.joining;

import io.gossip.client.GossipClient;
import io.gossip.client.GossipException;
import io.gossip.client.Mirror;
import io.gossip.client.Receipt;
import io.gossip.client.RegisteredInstance;
import io.gossip.v1.*;
import io.grpc.StatusException;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.function.Consumer;

/** The Java program of the contract suite. It runs the requests on its standard input with the library. */
public class Contract {
  static final Map<String, RegisteredInstance> registrations = new ConcurrentHashMap<>();
  static final Map<String, Semaphore> gates = new ConcurrentHashMap<>();
  static volatile Mirror lastMirror;

  public static void main(String[] args) throws IOException {
    warmUp();
    try (var client = GossipClient.connect()) {
      System.out.println("ready");
      new BufferedReader(new InputStreamReader(System.in, UTF_8)).lines().forEach(line -> {
        var thread = new Thread(() -> respond(client, line.replace("''", "").split(" ", -1)));
        thread.setDaemon(true);
        thread.start();
      });
    }
  }

  /** Loads the classes of a connection. On a busy machine that takes so long that the client would give up on its first address. */
  static void warmUp() {
    try (var client = GossipClient.connect().withTimeout(Duration.ofMillis(500))) {
      for (boolean isConnecting = true; isConnecting; ) {
        try {
          client.get("warm-up");
          return;
        } catch (GossipException error) {
          isConnecting = error.getMessage().contains("does not respond");
        }
      }
    }
  }

  static void respond(GossipClient client, String[] words) {
    Consumer<String> print = line -> System.out.println((words[0] + " " + line).strip());
    try {
      var timed = client.withTimeout(Duration.ofSeconds(Math.max(Long.parseLong(words[1]), 1)));
      String result = run(timed, words[2], List.of(words).subList(3, words.length), item -> print.accept("item " + item));
      if (result != null) {
        print.accept("ok " + result);
      }
    } catch (GossipException error) {
      String reason = error.reason().isEmpty() ? "-" : error.reason();
      print.accept("error " + reason + (error.mayHaveTakenEffect() ? " maybe " : " no ") + error.getMessage().replaceAll("\\s+", " "));
    } catch (IllegalArgumentException error) {
      print.accept("error - no " + error.getMessage());
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
  }

  /** Returns the words of a call's result, or null for a stream. */
  static String run(GossipClient client, String verb, List<String> arguments, Consumer<String> emit) throws InterruptedException {
    String name = arguments.get(0);
    switch (verb) {
      case "get": return client.get(name).orElse("");
      case "put": client.put(name, arguments.get(1)); return "";
      case "peek": return lastMirror.get(name).orElse("");
      case "expire": client.put(name, "value", Duration.ofNanos((long) (1e9 * Double.parseDouble(arguments.get(1))))); return "";
      case "delete": client.delete(name); return "";
      case "create": return String.valueOf(client.create(name, arguments.get(1)));
      case "append":
        int[] attempts = {0};
        client.update(name, old -> {
          attempts[0]++;
          return old.orElse("") + arguments.get(1) + ",";
        });
        return String.valueOf(attempts[0]);
      case "nest": client.update(name, old -> old.orElseGet(() -> client.update(name, unused -> "inner")) + ",outer"); return "";
      case "list": return client.list(name).map(Entry::getKey).collect(joining(" "));
      case "counter": return String.valueOf(client.getCounter(name));
      case "drain": registrations.get(arguments.get(2)).drain(Duration.ZERO); return "";
      case "close": client.close(); return "";
      case "proceed": gates.get(name).release(); return "";
      case "sell": sell(client, name, arguments.get(1), emit); return null;
      case "keys": client.watch(name, change -> emit.accept(change.key() + "=" + change.text().orElse(""))); return null;
      case "add": return String.valueOf(client.add(name, Long.parseLong(arguments.get(1))));
      case "publish": client.publish(name, arguments.get(1)); return "";
      case "copies": client.waitForCopies(Integer.parseInt(name)); return "";
      case "register": registrations.put(arguments.get(2), client.register(name, arguments.get(1), Integer.parseInt(arguments.get(2)))); return "";
      case "resolve": return listAddresses(client.resolve(name));
      case "watch": client.watchService(name, instances -> emit.accept(listAddresses(instances))); return null;
      case "subscribe": client.subscribe(name, event -> emit.accept(event.getPayload().getText())); return null;
      case "gaps": client.subscribe(List.of(name), event -> {}, () -> emit.accept("gap")); return null;
      case "mirror": followMirror(client.mirror(name), emit); return null;
      default: throw new IllegalArgumentException(verb + " is no verb of the contract");
    }
  }

  static void sell(GossipClient shared, String key, String mode, Consumer<String> emit) throws InterruptedException {
    gates.put(key, new Semaphore(0));
    for (int round = 0; round < 2; round++) {
      var client = mode.startsWith("receipt") ? shared.withReceipt(new Receipt()) : shared;
      if (mode.endsWith("upload")) {
        upload(client, key);
      } else {
        client.put(key, "sale");
      }
      emit.accept("written");
      gates.get(key).acquire();
      emit.accept((mode.startsWith("receipt") ? report(() -> client.get(key)) + " " : "") + report(() -> client.waitForCopies(1)));
    }
  }

  static void upload(GossipClient client, String key) throws InterruptedException {
    var entry = PutManyEntry.newBuilder().setKey(key).setValue(Value.newBuilder().setText("sale"));
    var call = KeyValueServiceGrpc.newBlockingV2Stub(client.channel()).putMany();
    try {
      call.write(KeyValueServicePutManyRequest.newBuilder().addEntries(entry).build());
      call.halfClose();
      call.read();
    } catch (StatusException error) {
      throw GossipException.from(error);
    }
  }

  static String report(Runnable call) {
    try {
      call.run();
      return "confirmed";
    } catch (GossipException error) {
      return error.reason();
    }
  }

  static void followMirror(Mirror mirror, Consumer<String> emit) throws InterruptedException {
    mirror.awaitReady();
    lastMirror = mirror;
    for (String last = ""; ; Thread.sleep(20)) {
      String item = (mirror.isStale() ? "stale " : "current ") + mirror.snapshot().values().stream()
          .map(entry -> entry.getKey() + "=" + entry.getValue().getText()).sorted().collect(joining(" "));
      if (!item.equals(last)) {
        emit.accept(item);
        last = item;
      }
    }
  }

  static String listAddresses(List<Instance> instances) {
    return instances.stream().map(instance -> instance.getAddress() + ":" + instance.getPort()).collect(joining(" "));
  }
}
