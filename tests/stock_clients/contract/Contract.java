import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.stream.Collectors.joining;

import io.gossip.client.GossipClient;
import io.gossip.client.GossipException;
import io.gossip.client.HeldLock;
import io.gossip.client.LockOptions;
import io.gossip.client.Mirror;
import io.gossip.client.Receipt;
import io.gossip.client.RegisteredInstance;
import io.gossip.client.Transaction;
import io.gossip.v1.*;
import io.grpc.StatusException;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.stream.Stream;

/** The Java program of the contract suite. It runs the requests on its standard input with the library. */
public class Contract {
  static final Map<String, RegisteredInstance> registrations = new ConcurrentHashMap<>();
  static final Map<String, Semaphore> gates = new ConcurrentHashMap<>();
  static final Map<String, HeldLock> holds = new ConcurrentHashMap<>();
  static volatile Mirror lastMirror;
  static volatile GossipClient owner; // a request has only a view, which closes nothing

  public static void main(String[] args) throws IOException {
    warmUp();
    try (var client = GossipClient.connect()) {
      owner = client;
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
    try (var client = GossipClient.connect()) {
      for (boolean isConnecting = true; isConnecting; ) {
        try {
          client.withTimeout(Duration.ofMillis(500)).get("warm-up");
          return;
        } catch (GossipException error) {
          isConnecting = error.getMessage().contains("does not respond");
        }
      }
    }
  }

  static void respond(GossipClient client, String[] words) {
    Consumer<String> print = line -> System.out.println((words[0] + " " + line).strip());
    Consumer<GossipException> fail = error -> {
      String reason = error.reason().isEmpty() ? "-" : error.reason();
      print.accept("error " + reason + (error.mayHaveTakenEffect() ? " maybe " : " no ") + error.getMessage().replaceAll("\\s+", " "));
    };
    try {
      var timed = client.withTimeout(Duration.ofSeconds(Math.max(Long.parseLong(words[1]), 1)));
      String result = run(timed, words[2], List.of(words).subList(3, words.length), item -> print.accept("item " + item), fail);
      if (result != null) {
        print.accept("ok " + result);
      }
    } catch (GossipException error) {
      fail.accept(error);
    } catch (IllegalArgumentException error) {
      print.accept("error - no " + error.getMessage());
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
  }

  /** Returns the words of a call's result, or null for a stream. */
  static String run(GossipClient client, String verb, List<String> arguments, Consumer<String> emit, Consumer<GossipException> fail)
      throws InterruptedException {
    String name = arguments.getFirst();
    switch (verb) {
      case "get": return client.get(name).orElse("");
      case "put": client.put(name, arguments.get(1)); return "";
      case "peek": return lastMirror.get(name).orElse("");
      case "expire": client.put(name, "value", parseSeconds(arguments.get(1))); return "";
      case "touch": return String.valueOf(client.touch(name, Duration.ofHours(1)));
      case "delete": client.delete(name); return "";
      case "create":
        try {
          client.create(name, arguments.get(1));
          return "true";
        } catch (GossipException error) {
          if (error.reason().equals("CONDITION_FAILED")) {
            return "false";
          }
          throw error;
        }
      case "hold": hold(client, name, arguments, emit); return null;
      case "abandon": abandon(client, name, arguments.get(1), emit); return null;
      case "holds": return String.valueOf(holds.get(name).isHeld());
      case "lead":
        client.register(io.gossip.v1.Registration.newBuilder().setService(arguments.get(1)).setAddress("192.0.2.7").setPort(1)
            .setHold(holds.get(name).instanceHold()).build());
        return "";
      case "fenced": client.apply(new Transaction().hold(holds.get(name)).put(arguments.get(1), arguments.get(2))); return "";
      case "leader": client.watchLock(name, hold -> emit.accept(hold.map(one -> one.getToken() + " " + one.getValue()).orElse("")), fail); return null;
      case "read":
        String[] keys = arguments.stream().skip(1).toArray(String[]::new);
        var found = name.equals("local") ? client.getMany(keys) : client.getManyLinearizable(keys);
        return Stream.of(keys).map(key -> key + "=" + found.get(key).map(one -> one.getValue().getText()).orElse("")).collect(joining(" "));
      case "confirm": return client.getLinearizable(name).orElse("");
      case "claim":
        Entry entry = client.create(name, arguments.get(1), Duration.ofMinutes(10));
        client.apply(new Transaction().expect(entry).put(name, entry.getValue().getText() + "!").keepExpiry());
        return entry.getValue().getText();
      case "rename":
        var read = client.getMany(arguments.get(1), arguments.get(2));
        awaitGate(name, emit);
        client.apply(new Transaction().expect(read).put(arguments.get(2), read.get(arguments.get(1)).get().getValue()).delete(arguments.get(1)));
        emit.accept("written");
        return null;
      case "linger": linger(client, name, arguments.get(1), arguments.get(2), emit); return null;
      case "append":
        int[] attempts = {0};
        client.update(name, old -> {
          attempts[0]++;
          return old.orElse("") + arguments.get(1) + ",";
        });
        return String.valueOf(attempts[0]);
      case "nest": client.update(name, old -> old.orElseGet(() -> client.update(name, _ -> "inner")) + ",outer"); return "";
      case "list": return client.list(name).map(Entry::getKey).collect(joining(" "));
      case "counter": return String.valueOf(client.getCounter(name));
      case "drain": registrations.get(arguments.get(2)).drain(Duration.ZERO); return "";
      case "close": owner.close(); return "";
      case "proceed": gates.get(name).release(); return "";
      case "sell": sell(client, name, arguments.get(1), emit); return null;
      case "keys": client.watch(name, change -> emit.accept(change.key() + "=" + change.text().orElse("")), fail); return null;
      case "add": return String.valueOf(client.add(name, Long.parseLong(arguments.get(1))));
      case "publish": client.publish(name, arguments.get(1)); return "";
      case "deposit": client.withCopies(Integer.parseInt(arguments.get(2))).put(name, arguments.get(1)); return "";
      case "copies": client.waitForCopies(ClusterServiceWaitForCopiesRequest.newBuilder().setNodes(Integer.parseInt(name)).setAllWrites(true).build()); return "";
      case "register": registrations.put(arguments.get(2), client.register(name, arguments.get(1), Integer.parseInt(arguments.get(2)))); return "";
      case "enrol":
        var lasting = Registration.newBuilder().setService(name).setPort(Integer.parseInt(arguments.get(1))).putMetadata("port", arguments.get(1));
        lasting.setWeight(Integer.parseInt(arguments.get(2))).getCheckBuilder().getHeartbeatBuilder().setSeconds(3_600);
        client.registerPermanently(lasting.build());
        return "";
      case "beat":
        var beating = Registration.newBuilder().setService(name).setPort(Integer.parseInt(arguments.get(1)));
        return String.valueOf(client.heartbeat(beating.build(), arguments.get(2)));
      case "flag":
        client.putWithFlags(name, io.gossip.v1.Value.newBuilder().setText("value").build(), Long.parseLong(arguments.get(1)));
        return String.valueOf(client.getEntry(name).orElseThrow().getFlags());
      case "audit": return String.join(" ", client.listLinearizable(name).map(Entry::getKey).toList());
      case "resolve": return listAddresses(client.resolve(name));
      case "watch": client.watchService(name, instances -> emit.accept(listAddresses(instances)), fail); return null;
      case "subscribe": client.subscribe(name, event -> emit.accept(event.getPayload().getText())); return null;
      case "gaps": client.subscribe(List.of(name), event -> {}, () -> emit.accept("gap"), fail); return null;
      case "mirror": followMirror(client.mirror(name), emit); return null;
      default: throw new IllegalArgumentException(verb + " is no verb of the contract");
    }
  }

  static void hold(GossipClient client, String gate, List<String> arguments, Consumer<String> emit) throws InterruptedException {
    gates.put(gate, new Semaphore(0));
    var options = LockOptions.DEFAULT.withTtl(parseSeconds(arguments.get(2))).withValue(arguments.get(4)).withLimit(Integer.parseInt(arguments.get(5)));
    try (var hold = client.lock(arguments.get(1), arguments.get(3).equals("-") ? options : options.withWait(parseSeconds(arguments.get(3))))) {
      holds.put(gate, hold);
      emit.accept("held " + hold.token() + " " + hold.place());
      while (!gates.get(gate).tryAcquire()) {
        if (hold.awaitLoss(Duration.ofMillis(20))) {
          emit.accept("lost");
          gates.get(gate).acquire();
          break;
        }
      }
    }
    emit.accept("released");
  }

  static void abandon(GossipClient client, String gate, String name, Consumer<String> emit) throws InterruptedException {
    gates.put(gate, new Semaphore(0));
    var acquiring = new Thread(() -> {
      try (var hold = client.lock(name, LockOptions.DEFAULT.withTtl(Duration.ofMinutes(1)))) {
        emit.accept("held");
      } catch (GossipException error) {
        emit.accept(Thread.interrupted() ? "cancelled" : error.getMessage());
      }
    });
    acquiring.start();
    gates.get(gate).acquire();
    acquiring.interrupt();
  }

  static void linger(GossipClient client, String gate, String key, String ttl, Consumer<String> emit) {
    Function<Optional<String>, String> change = text -> {
      if (!gates.containsKey(gate)) {
        awaitGate(gate, emit);
      }
      return text.orElse("") + "+";
    };
    var _ = ttl.equals("-") ? client.update(key, change) : client.update(key, change, parseSeconds(ttl));
    emit.accept("written");
  }

  static void awaitGate(String gate, Consumer<String> emit) {
    gates.put(gate, new Semaphore(0));
    emit.accept("read");
    gates.get(gate).acquireUninterruptibly();
  }

  static Duration parseSeconds(String word) {
    return Duration.ofNanos((long) (1e9 * Double.parseDouble(word)));
  }

  static void sell(GossipClient shared, String key, String mode, Consumer<String> emit) throws InterruptedException {
    gates.put(key, new Semaphore(0));
    for (int round = 0; round < 2; round++) {
      var client = shared.withReceipt(new Receipt());
      if (mode.endsWith("upload")) {
        upload(client, key, mode.equals("failed-upload"));
      } else if (mode.equals("publish")) {
        client.publish(key, "sale");
      } else {
        client.put(key, "sale");
      }
      emit.accept("written");
      gates.get(key).acquire();
      emit.accept(report(() -> client.get(key)) + " " + report(() -> client.waitForCopies(1)));
    }
  }

  static void upload(GossipClient client, String key, boolean shouldFail) throws InterruptedException {
    var entry = PutManyEntry.newBuilder().setKey(key).setValue(Value.newBuilder().setText("sale"));
    var call = KeyValueServiceGrpc.newBlockingV2Stub(client.channel()).putMany();
    try {
      call.write(KeyValueServicePutManyRequest.newBuilder().addEntries(entry).build());
      if (shouldFail) {
        call.write(KeyValueServicePutManyRequest.getDefaultInstance());
      }
      call.halfClose();
      call.read();
    } catch (StatusException error) {
      if (!shouldFail || !GossipException.from(error).mayHaveTakenEffect()) {
        throw GossipException.from(error);
      }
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
