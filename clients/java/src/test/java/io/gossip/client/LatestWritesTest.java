package io.gossip.client;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.gossip.v1.Session;
import org.junit.jupiter.api.Test;

class LatestWritesTest {
  private final LatestWrites writes = new LatestWrites();
  private final Thread first = new Thread(() -> {});
  private final Thread second = new Thread(() -> {});

  private void write(Thread thread, String key) {
    writes.recordWrite(thread, key, Session.getDefaultInstance());
  }

  private boolean failsWait(Thread thread) {
    return writes.findInDoubt(thread).isPresent();
  }

  @Test
  void eachThreadLearnsOfItsOwnLostIncrementUntilAnyThreadWrites() {
    write(first, "visits");
    write(second, "visits");
    writes.recordLoss(first);
    write(first, "visits");
    assertFalse(failsWait(first));
    assertTrue(failsWait(second));
    writes.recordLoss(second);
    assertTrue(failsWait(second));
    write(first, "other");
    assertFalse(failsWait(second));
  }

  @Test
  void aCallerThatChangesItsThreadRepeatsItsWriteOnce() {
    write(second, "visits");
    writes.recordConfirmation(writes.countWrites());
    write(first, "visits");
    writes.recordLoss(second);
    write(second, "visits");
    assertFalse(failsWait(first));
  }

  @Test
  void theNextRequestOfAPooledThreadInheritsNoLoss() {
    write(first, "note");
    writes.recordLoss(second);
    write(first, "visits");
    assertFalse(failsWait(first));
  }
}
