import io.gossip.client.GossipClient;
import io.gossip.client.GossipException;
import io.gossip.client.HeldLock;
import io.gossip.client.LockOptions;
import io.gossip.client.Transaction;
import java.time.Duration;
import java.util.Random;

/** The worker in Java. ../lock_bank.py describes it. */
public class Worker {
  static final Random RANDOM = new Random();
  static final LockOptions OPTIONS = LockOptions.DEFAULT.withTtl(Duration.ofSeconds(3));

  public static void main(String[] args) throws InterruptedException {
    for (var client = GossipClient.connect(); ; Thread.sleep(300)) {
      try (var place = client.lock("tellers", OPTIONS.withLimit(2))) {
        isHeld("tellers", place);
        work(client);
        isHeld("tellers", place);
      } catch (GossipException error) {
        System.err.println(error.getMessage());
      }
    }
  }

  static void work(GossipClient client) throws InterruptedException {
    try (var hold = client.lock("bank", OPTIONS)) {
      for (int number = 0; isHeld("bank", hold) && number < 5; number++) {
        transfer(client, hold, number);
      }
    }
  }

  static boolean isHeld(String name, HeldLock hold) {
    long now = System.nanoTime();
    boolean isValid = hold.isHeld();
    if (isValid) {
      System.out.println("held " + name + " " + hold.place() + " " + hold.token() + " " + now);
    }
    return isValid;
  }

  static void transfer(GossipClient client, HeldLock hold, int number) throws InterruptedException {
    String[] keys = RANDOM.ints(0, 4).distinct().limit(2).mapToObj(one -> "accounts/" + one).toArray(String[]::new);
    int amount = RANDOM.nextInt(1, 51);
    long askedAt = System.nanoTime();
    var entries = client.getManyLinearizable(keys);
    var line = new StringBuilder("transfer " + askedAt + " " + System.nanoTime());
    var transaction = new Transaction().hold(hold);
    for (String key : keys) {
      String old = entries.get(key).map(entry -> entry.getValue().getText()).orElse("100:");
      String value = (Long.parseLong(old.split(":")[0]) + (key.equals(keys[0]) ? -amount : amount)) + ":" + hold.token() + "." + number;
      transaction.put(key, value);
      line.append(" " + key + " " + old + " " + value);
    }
    System.out.println(line);
    Thread.sleep(30);
    try {
      client.apply(transaction);
    } catch (GossipException error) {
      String reason = error.reason().isEmpty() ? "rejected" : error.reason();
      System.out.println("outcome " + System.nanoTime() + " " + (error.mayHaveTakenEffect() ? "unknown" : reason));
      throw error;
    }
    System.out.println("outcome " + System.nanoTime() + " ok");
  }
}
