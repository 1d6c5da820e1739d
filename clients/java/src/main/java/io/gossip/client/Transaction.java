package io.gossip.client;

import com.google.protobuf.Timestamp;
import io.gossip.v1.ApplyPut;
import io.gossip.v1.Condition;
import io.gossip.v1.Entry;
import io.gossip.v1.KeyValueServiceApplyRequest;
import io.gossip.v1.KeyValueServiceApplyResponse;
import io.gossip.v1.Value;
import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;

/** The conditions, and up to 100 changes, of {@link GossipClient#apply}. Each method returns this object, which is not thread-safe. */
public final class Transaction {
  private final KeyValueServiceApplyRequest.Builder request = KeyValueServiceApplyRequest.newBuilder();
  private final Map<String, Timestamp> expiryTimes = new HashMap<>(); // of the expected entries
  private boolean keepsExpiry;

  /** Starts without conditions or changes. */
  public Transaction() {}

  /** Requires that each key is still as {@link GossipClient#getMany} has read it. */
  public Transaction expect(Map<String, Optional<Entry>> entries) {
    entries.forEach((key, entry) -> entry.ifPresentOrElse(found -> expect(key, found), () -> expectAbsent(key)));
    return this;
  }

  /** Requires that a key still has this entry. */
  public Transaction expect(Entry entry) {
    return expect(entry.getKey(), entry);
  }

  private Transaction expect(String key, Entry entry) {
    request.addConditions(Condition.newBuilder().setKey(key).setDot(entry.getDot()));
    if (entry.hasExpireTime()) {
      expiryTimes.put(key, entry.getExpireTime());
    }
    return this;
  }

  /** Requires that a key has no value. */
  public Transaction expectAbsent(String key) {
    request.addConditions(Condition.newBuilder().setKey(key).setAbsent(true));
    return this;
  }

  /** Requires that a lock is still held. */
  public Transaction hold(HeldLock hold) {
    request.addConditions(0, Condition.newBuilder().setKey(hold.name()).setHold(hold.token()));
    return this;
  }

  /** Writes a key. */
  public Transaction put(String key, String text) {
    return put(key, GossipClient.toValue(text));
  }

  /** Writes a key with a value that may be binary. */
  public Transaction put(String key, Value value) {
    request.addPuts(ApplyPut.newBuilder().setKey(key).setValue(value));
    return this;
  }

  /** Writes a key that expires. */
  public Transaction put(String key, String text, Duration ttl) {
    return put(key, GossipClient.toValue(text), ttl);
  }

  /** Writes a key that expires, with a value that may be binary. */
  public Transaction put(String key, Value value, Duration ttl) {
    request.addPuts(ApplyPut.newBuilder().setKey(key).setValue(value).setTtl(Times.toMessage(ttl)));
    return this;
  }

  /** Deletes a key. */
  public Transaction delete(String key) {
    request.addDeletes(key);
    return this;
  }

  /** Lets each key that is written without a TTL keep its expiry time. Otherwise that key never expires. */
  public Transaction keepExpiry() {
    keepsExpiry = true;
    return this;
  }

  KeyValueServiceApplyRequest.Builder toRequest() {
    var copy = request.clone();
    copy.getPutsBuilderList().forEach(put -> put.setKeepExpiry(keepsExpiry));
    return copy;
  }

  /** The expiry time after a TTL is by this machine's clock. */
  Map<String, Entry> listWritten(KeyValueServiceApplyResponse response) {
    var written = new LinkedHashMap<String, Entry>();
    for (ApplyPut put : request.getPutsList()) {
      var entry = Entry.newBuilder().setKey(put.getKey()).setValue(put.getValue()).setClock(response.getSession().getClock());
      entry.setVersion(response.getVersionsOrDefault(put.getKey(), entry.getClock()));
      Optional.ofNullable(response.getDotsMap().get(put.getKey())).ifPresent(entry::setDot);
      if (put.hasTtl()) {
        Instant end = Instant.now().plus(Times.toDuration(put.getTtl()));
        entry.setExpireTime(Timestamp.newBuilder().setSeconds(end.getEpochSecond()).setNanos(end.getNano()));
      } else if (keepsExpiry) {
        Optional.ofNullable(expiryTimes.get(put.getKey())).ifPresent(entry::setExpireTime);
      }
      written.put(put.getKey(), entry.build());
    }
    return written;
  }
}
