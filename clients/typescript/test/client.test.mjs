// What the contract in tests/stock_clients cannot see. `make clients` runs this with a node at GOSSIP_ADDRESS.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { getEventListeners, once } from "node:events";
import { readFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { Readable } from "node:stream";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { create, fromJson } from "@bufbuild/protobuf";
import { status } from "@grpc/grpc-js";
import { Client, Receipt } from "gossip-grpc";
import { ClusterService } from "gossip-grpc/v1/cluster";
import { DiscoveryService, DiscoveryServiceWatchResponseSchema } from "gossip-grpc/v1/discovery";
import { KeyValueEventKind, KeyValueService, KeyValueServiceWatchResponseSchema } from "gossip-grpc/v1/kv";
import { LockService } from "gossip-grpc/v1/lock";
import { QueryService } from "gossip-grpc/v1/query";
import { SetService } from "gossip-grpc/v1/set";
import { convertError } from "../dist/errors.js";
import { Receipt as BundledReceipt } from "../dist/esm/receipt.js";
import { InstanceList } from "../dist/instances.js";
import { Replica } from "../dist/replica.js";
import { Settings } from "../dist/settings.js";

const address = process.env.GOSSIP_ADDRESS;
const logger = { warn() {} };
const client = new Client({ logger });
after(() => client.close());

async function until(check) {
  while (!(await check())) await sleep(20);
}

async function countStreams() {
  for await (const { freeWatchSlots } of client.stub(ClusterService).watchNode({})) return -freeWatchSlots;
}

/** Connects a client through a proxy, whose connections can drop the node's responses or be cut. */
async function connectThroughProxy(t, log = logger) {
  const relays = [];
  const server = createServer((toClient) => {
    const toNode = connect(Number(address.split(":")[1]), address.split(":")[0]);
    const relay = { isMuted: false, openedAt: Date.now(), cut: () => toClient.destroy() };
    relays.push(relay);
    toClient.pipe(toNode).on("data", (data) => relay.isMuted || toClient.write(data));
    for (const socket of [toClient, toNode]) socket.on("error", () => {});
    toClient.on("close", () => {
      relay.closedAt = Date.now();
      toNode.destroy();
    });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const proxied = new Client({ address: `127.0.0.1:${server.address().port}`, logger: log });
  t.after(() => {
    proxied.close();
    server.close();
    for (const relay of relays) relay.cut();
  });
  await proxied.get("connected");
  return { proxied, relays, server };
}

test("browse lists one level, only keys, or in reverse", async () => {
  for (const key of ["level/a/1", "level/a/2", "level/b"]) await client.put(key, "v");
  const found = [];
  for await (const one of client.browse("level/", { separator: "/", reverse: true })) found.push(one);
  for await (const one of client.browse("level/b", { keysOnly: true })) found.push(one);
  assert.deepEqual(found, [
    { key: "level/b", isFolder: false, value: "v" },
    { key: "level/a/", isFolder: true, value: undefined },
    { key: "level/b", isFolder: false, value: undefined },
  ]);
});

test("variables are read as in Python and Go", () => {
  const cases = JSON.parse(readFileSync(new URL("../../../go/gossip/testdata/environment.json", import.meta.url)));
  for (const { name, value, read } of cases) {
    const original = process.env;
    process.env = { [`GOSSIP_${name}`]: value };
    const settings = new Settings({});
    process.env = original;
    const token = settings.reloadIdentity().headers.authorization?.slice("Bearer ".length);
    assert.deepEqual({ ZONE: [settings.zone], TOKEN: [token], ADDRESS: settings.addresses }[name], read, value);
  }
});

test("invalid options and values are rejected at once", async () => {
  assert.throws(() => new Client({ address: "host:99999" }), /not HOST:PORT/);
  assert.throws(() => new Client({ address: [] }), /at least one node/);
  assert.throws(() => new Client({ token: "two words" }), /one word/);
  assert.throws(() => new Client({ timeout: Infinity }), /timeout must be/);
  assert.throws(() => new Client({ tls: { caFile: "package.json" } }), /has no certificate/);
  assert.throws(() => new Client({ tls: { certFile: "client.crt" } }), /key file/);
  await assert.rejects(client.put("key", 5), /string or a Uint8Array/);
  await assert.rejects(client.register({ service: "web", port: -1 }), /invalid/);
  await assert.rejects(client.register({ service: "Web!", port: 80 }), { reason: "INVALID_ARGUMENT" });
  await assert.rejects(client.mirror("x".repeat(2 << 20)).ready(), { reason: "MESSAGE_LIMIT" });
  await assert.rejects(client.watchService("web", { tags: [""] }).next(), { reason: "INVALID_ARGUMENT" });
  await assert.rejects(client.put("huge", new Uint8Array(13 << 20)), { mayHaveTakenEffect: false });
});

test("bytes stay bytes, and an update keeps the expiry", async () => {
  await client.put("bytes", Uint8Array.of(1), { ttl: 1_000 + 1 / 3 });
  await client.update("bytes", async (value) => Uint8Array.of(...value, 2));
  assert.deepEqual([...(await client.get("bytes"))], [1, 2]);
  await until(async () => (await client.get("bytes")) === undefined);
});

test("stubs make unary calls, uploads and streams", async () => {
  const kv = client.stub(KeyValueService);
  const value = { kind: { case: "text", value: "pear" } };
  const batches = ["stub/a", "stub/b"].map((key) => ({ entries: [{ key, value }] }));
  assert.equal((await kv.putMany(batches)).written, 2n);
  const keys = [];
  for await (const event of kv.watch({ prefix: "stub/" })) {
    if (event.kind === KeyValueEventKind.CURRENT) break;
    keys.push(event.key);
  }
  assert.deepEqual(keys.sort(), ["stub/a", "stub/b"]);
  await client.stub(SetService).add({ key: "fruit", elements: [value] });
  const conditions = [{ key: "stub/a", expected: { case: "absent", value: true } }];
  const error = await kv.apply({ conditions, deletes: ["stub/a"] }).catch((error) => error);
  assert.deepEqual([error.reason, error.metadata.key, error.mayHaveTakenEffect], ["CONDITION_FAILED", "stub/a", false]);
  await assert.rejects(kv.putMany([batches[0], { entries: [{ key: "", value }] }]), { mayHaveTakenEffect: true });
  const unknownField = { entries: [{ key: "stub/c", value, ttlMs: 1 }] };
  await assert.rejects(kv.putMany([batches[0], unknownField]), { mayHaveTakenEffect: true });
  await assert.rejects(kv.putMany([unknownField]), { mayHaveTakenEffect: false });
});

test("a call that acts on one node needs one address", async (t) => {
  const several = new Client({ address: [address, address] });
  t.after(() => several.close());
  await assert.rejects(several.stub(ClusterService).setTags({}), /acts on one node/);
});

test("a signal ends calls and streams, and finished calls leave no listeners", async () => {
  const controller = new AbortController();
  const { signal } = controller;
  const receipt = new Receipt();
  await client.add("listeners", 1, { signal, receipt });
  assert.deepEqual(getEventListeners(signal, "abort"), []);
  const mirror = await client.mirror("signal/", { signal }).ready();
  await client.register({ service: "signal", port: 80 }, { signal });
  const [events, lists] = [client.subscribe("signal", { signal }), client.watchService("other", { signal })];
  await lists.next();
  const ends = [events.next(), lists.next()];
  const wait = client.waitForCopies({ nodes: 5, signal, receipt });
  controller.abort(new Error("stop"));
  await assert.rejects(wait, /stop/);
  for (const end of ends) assert.equal((await end).done, true);
  assert.equal(mirror.isStale, true);
  await until(async () => !(await client.resolve("signal")).length);
});

test("a wait for copies needs a receipt that a write was given", async () => {
  await client.put("unproven", "value");
  for (const options of [undefined, {}, { receipt: new Receipt() }])
    await assert.rejects(client.waitForCopies(options), /needs the receipt/);
  await assert.rejects(client.stub(ClusterService).waitForCopies({}), /needs the receipt/);
  const receipt = new Receipt();
  await client.delete("missing", { receipt });
  assert.ok(receipt.session);
});

test("a receipt spans its events", async () => {
  const [receipt, first] = [new Receipt(), new Receipt()];
  await client.publish("spanned", "1", { receipt: first });
  await client.publish("spanned", "2", { receipt });
  const [{ last }] = receipt.session.events;
  assert.deepEqual(receipt.add(first.session).session.events, [{ ...first.session.events[0], last }]);
});

test("a receipt drops events only from a full list", () => {
  const receipt = new Receipt();
  for (let generation = 1n; generation <= 1001n; generation++) {
    const events = [{ origin: { nodeId: "a", generation }, first: 1n, last: 1n }];
    receipt.add({ clock: 0n, dots: [], complete: [], events });
  }
  assert.equal(receipt.session.events.length, 1000);
});

test("a missing argument selects nothing, and a misplaced TTL is not dropped", async () => {
  for (const missing of [undefined, null]) {
    for (const method of ["list", "browse", "watch", "mirror", "watchService"])
      await assert.rejects(async () => client[method](missing).next(), /must be a string|is empty/);
  }
  for (const selection of [{ nodeIds: [] }, { tags: {} }])
    assert.throws(() => client.stub(QueryService).ask({ name: "reboot", ...selection }), /is empty/);
  await assert.rejects(client.put("misplaced", "value", 30), /must be an object/);
});

test("a mirror that is not loaded reports no key as absent", async () => {
  const mirror = client.mirror("unloaded/");
  assert.throws(() => mirror.get("unloaded/a"), /not loaded/);
  assert.throws(() => mirror.entries, /not loaded/);
  assert.equal((await mirror.ready()).get("unloaded/a"), undefined);
  mirror.close();
});

test("a subscription says when it is ready", async () => {
  for await (const event of client.subscribe("ready/*", { onReady: () => client.publish("ready/now", "text") })) {
    assert.deepEqual(event, { topic: "ready/now", payload: "text" });
    break;
  }
});

test("after a lost response, a put is reported as uncertain and is not repeated", async (t) => {
  const { proxied, relays } = await connectThroughProxy(t);
  relays[0].isMuted = true;
  const put = proxied.put("uncertain", "first");
  await until(() => client.get("uncertain"));
  await client.put("uncertain", "second");
  relays[0].cut();
  await assert.rejects(put, { mayHaveTakenEffect: true });
  assert.equal(await proxied.get("uncertain"), "second");
});

test("a registration stays at a silent node for five seconds after the move", async (t) => {
  const { proxied, relays } = await connectThroughProxy(t);
  await proxied.register({ service: "moving", address: "192.0.2.1", port: 80 });
  relays[0].isMuted = true;
  await until(() => relays[0].closedAt);
  assert.ok(relays[0].closedAt - relays[1].openedAt >= 5_000);
  assert.equal((await client.resolve("moving")).length, 1);
});

test("an instance that another client has deregistered does not come back", async (t) => {
  const warnings = [];
  const holder = new Client({ logger: { warn: (message) => warnings.push(message) } });
  t.after(() => holder.close());
  const instance = { service: "removed", address: "192.0.2.1", port: 80 };
  await holder.register(instance);
  await client.stub(DiscoveryService).deregister(instance);
  await until(() => warnings.some((message) => message.includes("deregistered")));
  assert.deepEqual(await client.resolve("removed"), []);
});

test("a mirror shows what those of the other languages show, and a watch names each difference", () => {
  const cases = JSON.parse(readFileSync(new URL("../../../go/gossip/testdata/mirror.json", import.meta.url)));
  for (const [name, steps] of Object.entries(cases)) {
    const [replica, watched] = [new Replica(), new Map()];
    for (const { event, shows } of steps) {
      for (const { key, value } of replica.apply(fromJson(KeyValueServiceWatchResponseSchema, event))) {
        if (value === undefined) watched.delete(key);
        else watched.set(key, value);
      }
      const pairs = [...watched].map((pair) => pair.join("=")).sort();
      assert.equal([replica.isCurrent ? "current" : "stale", ...pairs].join(" "), shows, name);
      assert.deepEqual(new Map(replica.entries), watched, name);
    }
  }
});

test("an abandoned iterator ends at once, and frees its stream", async (t) => {
  const own = new Client({ logger });
  t.after(() => own.close());
  const mirror = await own.mirror("idle/").ready();
  const before = await countStreams();
  const open = () => [
    own.subscribe("idle"),
    own.watch("idle/"),
    own.watchService("idle"),
    own.stub(KeyValueService).watch({ prefix: "idle/" }),
    mirror.changes(),
  ];
  const readers = open().map((items) => Readable.from(items).resume());
  await until(async () => (await countStreams()) === before + 4);
  await Promise.all(readers.map((reader) => once(reader.destroy(), "close")));
  await own
    .subscribe("forgotten")
    .ready()
    .then(() => {});
  await until(async () => {
    globalThis.gc();
    return (await countStreams()) === before;
  });
});

test("a loop or listener that throws gets its error, and frees its stream", async () => {
  await client.put("thrown", "");
  const before = await countStreams();
  const fail = () => assert.fail("of the application");
  const streams = [
    client.watch("thrown"),
    client.watchService("thrown"),
    client.subscribe("thrown", { onReady: () => client.publish("thrown", "") }),
    client.subscribe("silent", { onReady: fail }),
  ];
  for (const items of streams) {
    await assert.rejects(async () => {
      for await (const _ of items) fail();
    }, /of the application/);
  }
  await until(async () => (await countStreams()) <= before);
  for (const items of streams) assert.equal((await items.next()).done, true);
});

test("a blocked loop misses nothing, and a mirror goes on while its loop blocks and after it throws", async (t) => {
  const { proxied, relays, server } = await connectThroughProxy(t);
  const [mirror, keys] = [proxied.mirror("blocked"), proxied.watch("blocked")];
  const events = await proxied.subscribe("blocked").ready();
  const changes = mirror.changes();
  const write = async (text) => {
    await Promise.all([client.put("blocked", text), client.publish("blocked", text)]);
    await until(() => mirror.get("blocked") === text && !mirror.isStale);
  };
  const read = async () => [(await keys.next()).value.value, (await events.next()).value.payload];
  await changes.next();
  await write("1");
  assert.deepEqual(await read(), ["1", "1"]);
  await write("2");

  const refuse = (socket) => socket.destroy();
  server.on("connection", refuse);
  for (const relay of relays) relay.cut();
  await until(() => mirror.isStale);
  server.off("connection", refuse);
  assert.deepEqual(await read(), ["2", "2"]);
  await assert.rejects(changes.throw(new Error("of the application")), /of the application/);
  await write("3");
  assert.deepEqual(await read(), ["3", "3"]);
});

test("a waiting loop survives a garbage collection", async () => {
  const next = client.subscribe("collected").next();
  await client.get("key");
  globalThis.gc();
  await client.publish("collected", "text");
  assert.equal((await next).value.payload, "text");
});

test("events from before the loop arrive, and a late start is logged, but is no gap", async (t) => {
  const events = client.subscribe("early");
  for (const text of ["1", "2"]) await client.publish("early", text);
  assert.deepEqual([(await events.next()).value.payload, (await events.next()).value.payload], ["1", "2"]);
  await events.return();
  await assert.rejects(client.subscribe([]).ready(), { reason: "INVALID_ARGUMENT" });

  const warnings = [];
  const { proxied, relays } = await connectThroughProxy(t, { warn: (message) => warnings.push(message) });
  relays[0].isMuted = true;
  const next = proxied.subscribe("late", { onGap: assert.fail }).next();
  await until(() => warnings.some((message) => message.includes("has started after")));
  await client.publish("late", "first");
  assert.equal((await next).value.payload, "first");
});

test("a late start is a gap only if it has missed an event", async (t) => {
  await client.publish("quiet", "too old");
  const { proxied, relays, server } = await connectThroughProxy(t);
  const { port } = server.address();
  server.close();
  for (const relay of relays) relay.cut();
  await sleep(1_100); // the old event must be beyond the margin for the clocks
  const [gaps, events] = [[], []];
  for (const topic of ["quiet", "missed"])
    proxied
      .subscribe(topic, { onGap: () => gaps.push(topic) })
      .next()
      .then(({ value }) => events.push(value.payload));
  await client.publish("missed", "too early");
  await sleep(1_100);
  server.listen(port, "127.0.0.1");
  await until(() => gaps.length);
  await proxied.subscribe("other", { signal: t.signal }).ready();
  for (const topic of ["quiet", "missed"]) await client.publish(topic, "live");
  await until(() => events.length === 2);
  assert.deepEqual({ gaps, events }, { gaps: ["missed"], events: ["live", "live"] });
});

test("a signal ends the wait of a drain, and a loop over a mirror's changes", async () => {
  const controller = new AbortController();
  const { signal } = controller;
  const [mirror, registration] = [client.mirror("quiet/"), await client.register({ service: "quiet", port: 80 })];
  const drained = registration.drain({ wait: 3_600_000, signal });
  await until(async () => !(await client.resolve("quiet")).length);
  for await (const _ of mirror.changes({ signal })) setImmediate(() => controller.abort());
  await drained;
  for await (const _ of mirror.changes()) setImmediate(() => mirror.close());
  registration.close();
});

test("concurrent calls share one listener on a signal", async () => {
  const { signal } = new AbortController();
  const calls = Array.from({ length: 12 }, () => client.update("listeners", () => "", { signal }));
  assert.equal(getEventListeners(signal, "abort").length, 1);
  await Promise.all(calls);
});

test("a queued update keeps its timeout, and a failed one passes its turn on", async () => {
  const first = client.update("queue", () => second.then(() => Promise.reject(new Error("mine"))));
  const second = assert.rejects(client.update("queue", assert.fail, { timeout: 1 }), { mayHaveTakenEffect: false });
  const third = client.update("queue", () => "third");
  await assert.rejects(first, /mine/);
  assert.equal(await third, "third");
});

test("a receipt may come from another copy of the package", async () => {
  const receipt = new BundledReceipt();
  await client.put("bundled", "yes", { receipt });
  assert.ok(receipt.session);
  assert.equal(await client.get("bundled", { receipt }), "yes");
});

test("a delete and the streams of stubs fail at a node that lacks the writes of its receipt", async () => {
  const dots = [{ origin: { nodeId: "elsewhere", generation: 1n }, sequence: 1n }];
  const receipt = new Receipt().add({ clock: 0n, dots, complete: [] });
  await assert.rejects(client.delete("draft", { receipt }), { reason: /^SESSION_/ });
  const [kv, entries] = [
    client.stub(KeyValueService),
    [{ key: "draft", value: { kind: { case: "text", value: "" } } }],
  ];
  const watch = async () => {
    for await (const { kind } of kv.watch({ prefix: "draft" }, { receipt })) if (kind) return; // not a keepalive
  };
  await assert.rejects(watch, { reason: /^SESSION_/ });
  await assert.rejects(kv.putMany([{ entries }], { receipt }), { reason: /^SESSION_/ });
});

test("a write that has provably not started had no effect", () => {
  for (const [code, details, isUncertain] of [
    [status.CANCELLED, "CANCELLED", false],
    [status.CANCELLED, "Cancelled on client", true],
    [status.UNAVAILABLE, "No connection established. Last error: Error: connect ECONNREFUSED", false],
    [status.UNAVAILABLE, "Connection dropped", true],
    [status.UNAVAILABLE, "Write error: Stream closed with error code NGHTTP2_REFUSED_STREAM", false],
    [status.UNAVAILABLE, "Write error: Stream closed with error code NGHTTP2_INTERNAL_ERROR", true],
  ])
    assert.equal(convertError({ code, details }, address, true).mayHaveTakenEffect, isUncertain, details);
});

test("a draining registration drains the earlier one of its instance", async (t) => {
  const instance = { service: "drained", address: "192.0.2.1", port: 80 };
  for (const draining of [false, true]) t.after((await client.register({ ...instance, draining })).close);
  assert.deepEqual(await client.resolve("drained"), []);
});

test("a drain includes the earlier registrations of its instance, and no later one", async (t) => {
  const instance = { service: "retagged", address: "192.0.2.1", port: 80 };
  const held = [];
  for (const tag of ["v1", "v2", "v3"]) held.push(await client.register({ ...instance, tags: [tag] }));
  for (const { close } of held) t.after(close);
  await held[0].drain({ wait: 0 });
  assert.equal((await client.resolve("retagged")).length, 1);
  await held[2].drain({ wait: 0 });
  assert.deepEqual(await client.resolve("retagged"), []);
});

test("a call that a lost hold cancels does not deny its write, and frees its lock", async (t) => {
  const { proxied, relays } = await connectThroughProxy(t);
  const entries = [{ key: "doubt/upload", value: { kind: { case: "text", value: "v" } } }];
  let results;
  const work = async (hold) => {
    const { signal } = hold;
    for (const relay of relays) relay.isMuted = true;
    const calls = Promise.allSettled([
      proxied.put("doubt/put", "v", { signal }),
      proxied.apply({ hold, put: { "doubt/apply": "v" } }, { signal }),
      proxied.stub(KeyValueService).putMany([{ entries }], { signal }),
      proxied.lock("doubt/inner", assert.fail, { ttl: 60_000, signal }),
    ]);
    for (const key of ["doubt/put", "doubt/apply", "doubt/upload"]) await until(() => client.get(key));
    await client.stub(LockService).unlock({ name: hold.name, token: BigInt(hold.token) });
    results = await calls;
    await assert.rejects(proxied.put("doubt/late", "v", { signal }), {
      reason: "LOCK_LOST",
      mayHaveTakenEffect: false,
    });
    throw results[0].reason;
  };
  await assert.rejects(client.lock("doubt/outer", work, { ttl: 3_000 }), {
    reason: "LOCK_LOST",
    mayHaveTakenEffect: true,
  });
  assert.deepEqual(
    results.map(({ reason }) => [reason?.reason, reason?.mayHaveTakenEffect]),
    [...Array(3).fill(["OUTCOME_UNKNOWN", true]), ["LOCK_LOST", false]],
  );
  await client.lock("doubt/inner", () => {}, { wait: 10_000 });
});

test("a lock outlasts its signal until the work has ended, and is released after an error", async () => {
  const controller = new AbortController();
  const work = async (hold) => {
    const waiter = client.lock("aborted", assert.fail, { signal: controller.signal });
    controller.abort(new Error("stop"));
    await assert.rejects(waiter, /stop/);
    await assert.rejects(client.lock("aborted", assert.fail, { wait: 0 }), { reason: "LOCK_HELD" });
    assert.ok(hold.isHeld);
    hold.signal.throwIfAborted();
  };
  await assert.rejects(client.lock("aborted", work, { signal: controller.signal }), /stop/);
  assert.equal(await client.lock("aborted", () => "result", { wait: 0 }), "result");
});

test("a blocked event loop loses its lock before any timer runs", async () => {
  const work = (hold) => {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1_000);
    assert.equal(hold.signal.reason.reason, "LOCK_LOST");
    return once(new EventTarget(), "never", { signal: hold.signal });
  };
  await assert.rejects(client.lock("blocked", work, { ttl: 1_000 }), { reason: "LOCK_LOST" });
});

test("a suspend, which only the wall clock shows, ends a hold for good", async (t) => {
  const work = (hold) => {
    const later = Date.now() + 15_000;
    const now = t.mock.method(Date, "now", () => later);
    const wasHeld = hold.isHeld;
    now.mock.restore();
    assert.deepEqual([wasHeld, hold.isHeld], [false, false]);
  };
  await assert.rejects(client.lock("suspended", work), { reason: "LOCK_LOST" });
});

test("a mistake in a transaction never makes it unconditional", async () => {
  const put = { guarded: "new" };
  const { dot, version } = await client.create("guarded", "old");
  const pending = client.getMany(["guarded"]);
  for (const mistake of [
    { condition: { guarded: undefined } },
    { conditions: pending },
    { conditions: { guarded: "old" } },
    { conditions: null },
    { hold: null },
    { hold: "name" },
    { delete: "key" },
  ]) {
    await assert.rejects(client.apply({ ...mistake, put }), TypeError);
  }
  const conditions = new Map([["guarded", undefined]]);
  await assert.rejects(client.apply({ conditions, put }), { reason: "CONDITION_FAILED" });
  await pending;
  const guarded = { key: "guarded", value: "old", dot, version, expiresAt: undefined };
  assert.deepEqual(await client.getMany(["guarded", "missing"]), { guarded, missing: undefined });
});

test("the conditions of absent keys survive JSON", async () => {
  await client.put("json/present", "old");
  const read = await client.getMany(["json/present", "json/absent"]);
  const conditions = JSON.parse(JSON.stringify(read, (_, value) => (typeof value === "bigint" ? `${value}` : value)));
  await client.put("json/absent", "taken");
  const transaction = { conditions, put: { "json/absent": "mine" } };
  await assert.rejects(client.apply(transaction), { reason: "CONDITION_FAILED" });
  await client.delete("json/absent");
  await client.apply(transaction);
});

test("every write fills a receipt", async () => {
  const entries = [{ key: "receipt", value: { kind: { case: "text", value: "" } } }];
  for (const write of [
    (options) => client.create("receipt", "", options),
    (options) => client.update("receipt", () => "", options),
    (options) => client.delete("receipt", options),
    (options) => client.add("receipt", 1, options),
    (options) => client.publish("receipt", "", options),
    (options) => client.stub(KeyValueService).putMany([{ entries }], options),
  ]) {
    const receipt = new Receipt();
    await write({ receipt });
    assert.ok(receipt.session, `${write}`);
  }
  await assert.rejects(client.put("receipt", "", { receipt: {} }), /new Receipt/);
});

test("a client that is closed at once opens no socket", async (t) => {
  let connections = 0;
  const server = createServer((socket) => {
    connections++;
    socket.end();
  });
  t.after(() => server.close());
  await once(server.listen(0, "127.0.0.1"), "listening");
  new Client({ address: `127.0.0.1:${server.address().port}`, logger }).close();
  await client.put("meanwhile", "");
  await once(connect(server.address().port, "127.0.0.1"), "close");
  assert.equal(connections, 1);
});

test("updates whose slow functions fail do not time out behind each other", async () => {
  const decline = () => sleep(500).then(() => Promise.reject(new Error("sold out")));
  const update = () => assert.rejects(client.update("declined", decline, { timeout: 8_000 }), /sold out/);
  await Promise.all(Array.from({ length: 20 }, update));
});

test("updates keep their turns while those ahead succeed", async () => {
  let attempts = 0;
  const update = () => client.update("turns", () => sleep(200, `${attempts++}`));
  await Promise.allSettled(Array.from({ length: 40 }, update)); // the last may time out
  assert.ok(attempts >= 20 && attempts <= 80, `${attempts} attempts`);
});

test("the token file may be a pipe", () => {
  const program = `import { Settings } from "${import.meta.resolve("../dist/settings.js")}";
    console.log(new Settings({ tokenFile: "/dev/stdin" }).reloadIdentity().headers.authorization);`;
  const command = ["-c", 'echo secret | "$0" --input-type=module -e "$1"', process.execPath, program];
  assert.equal(execFileSync("sh", command, { encoding: "utf8" }), "Bearer secret\n");
});

test("a mirror loads no empty copy from a node that has never met its cluster", () => {
  for (const later of [{ members: 2 }, { members: 1, hasSynced: true }]) {
    const replica = new Replica(true);
    for (const sync of [{ members: 1 }, later]) {
      replica.apply(fromJson(KeyValueServiceWatchResponseSchema, { sync, resumeToken: "t" }));
      assert.equal(Boolean(replica.entries), sync === later);
    }
  }
});

test("a reconnected watch keeps a missing instance, unless it is in maintenance", () => {
  const list = new InstanceList();
  const removed = [{ port: 1, health: "INSTANCE_HEALTH_MAINTENANCE" }];
  for (const response of [{ instances: [{ port: 1 }, { port: 2 }] }, { removed }]) {
    list.apply(fromJson(DiscoveryServiceWatchResponseSchema, response));
    list.onInterrupted();
  }
  const ports = list.list().map(({ port }) => port);
  assert.deepEqual(ports, [2]);
});

test("slow updates that decline to write run concurrently", async () => {
  const steps = [];
  const decline = async () => {
    steps.push("begin");
    await sleep(300);
    steps.push("end");
    throw new Error("declined");
  };
  await Promise.allSettled(Array.from({ length: 10 }, () => client.update("declined", decline, { timeout: 60_000 })));
  assert.match(steps.join(" "), /begin begin/);
});

test("a misspelled option is rejected before anything is written", async () => {
  const calls = [
    () => client.put("misspelled", "v", { ttlMs: 1000 }),
    () => client.create("misspelled", "v", { ex: 1 }),
    () => client.update("misspelled", () => "v", { TTL: 1000 }),
    () => client.get("misspelled", { linearisable: true }),
    () => client.list("misspelled", { consistent: true }).next(),
    () => client.waitForCopies({ receipt: new Receipt(), copies: 2 }),
    () => client.lock("misspelled", () => client.put("misspelled", "v"), { timeout: 1000 }),
  ];
  for (const call of calls) await assert.rejects(call, { name: "TypeError", message: /is unknown; the options are/ });
  assert.equal(await client.get("misspelled"), undefined);
});

test("every method rejects an option that it would ignore", async () => {
  const key = "ignored";
  const registration = await client.register({ service: "drained", port: 80 });
  const [mirror, subscription] = [client.mirror(key), client.subscribe(key)];
  const methods = {
    apply: (options) => client.apply({ put: { [key]: "v" } }, options),
    add: (options) => client.add(key, 1, options),
    browse: (options) => client.browse(key, options).next(),
    delete: (options) => client.delete(key, options),
    deregister: (options) => client.deregister({ service: key, port: 80 }, options),
    deregisterMachineCheck: (options) => client.deregisterMachineCheck(key, options),
    get: (options) => client.get(key, options),
    getCounter: (options) => client.getCounter(key, options),
    getMany: (options) => client.getMany([key], options),
    heartbeat: (options) => client.heartbeat({ service: key, port: 80 }, options),
    heartbeatMachine: (options) => client.heartbeatMachine(key, options),
    list: (options) => client.list(key, options).next(),
    listInstances: (options) => client.listInstances(key, options).next(),
    listMachineChecks: (options) => client.listMachineChecks(options).next(),
    mirror: (options) => client.mirror(key, options),
    publish: (options) => client.publish(key, "v", options),
    register: (options) => client.register({ service: key, port: 80 }, options),
    registerMachineCheck: (options) => client.registerMachineCheck({ id: key }, options),
    registerPermanently: (options) => client.registerPermanently({ service: key, port: 80 }, options),
    resolve: (options) => client.resolve(key, options),
    stub: (options) => client.stub(KeyValueService).getMany({ keys: [key] }, options),
    subscribe: (options) => client.subscribe(key, options),
    touch: (options) => client.touch(key, 1000, options),
    watch: (options) => client.watch(key, options),
    watchLock: (options) => client.watchLock(key, options),
    watchService: (options) => client.watchService(key, options),
    withCopies: (options) => client.withCopies(options),
  };
  const testedElsewhere = ["constructor", "close", "put", "create", "update", "lock", "waitForCopies"];
  assert.deepEqual(
    [...Object.keys(methods), ...testedElsewhere].sort(),
    Object.getOwnPropertyNames(Client.prototype).sort(),
  );
  const others = [
    (options) => new Client(options).close(),
    (options) => new Client({ tls: options }).close(),
    (options) => client.stub(KeyValueService).watch({ prefix: key }, options),
    (options) => registration.drain(options),
    (options) => mirror.ready(options),
    (options) => subscription.ready(options),
  ];
  for (const call of [...Object.values(methods), ...others]) {
    for (const options of [{ ttl: 1000 }, 1000, "127.0.0.1:1", () => {}, AbortSignal.abort()])
      await assert.rejects(async () => call(options), /ttl is unknown|options must be an object/, `${call}`);
  }
  assert.equal(await client.get(key), undefined);
  registration.close();
  mirror.close();
  await subscription.return();
});

test("a name or a text is rejected if protobuf would turn it into another", async () => {
  const [key, half, kv] = ["altered", "🙂".slice(0, 1), client.stub(KeyValueService)];
  const calls = [
    [() => client.put(key + half, "v"), /key has a lone surrogate/],
    [() => client.put(key, half), /text has a lone surrogate/],
    [() => client.apply({ put: { [key]: "v" }, delete: ["🙂".slice(1)] }), /deletes has a lone surrogate/],
    [() => client.watch(half).next(), /lone surrogate/],
    [() => client.mirror(half).ready(), /lone surrogate/],
    [() => client.subscribe(half).ready(), /lone surrogate/],
    [
      () =>
        client
          .stub(QueryService)
          .ask({ name: key, tags: { [half]: "v" } })
          .next(),
      /lone surrogate/,
    ],
    [() => kv.get(create(KeyValueService.method.get.input, { key: half })), /lone surrogate/],
    [() => client.put(5, "v"), /key must be a string, not Number/],
    [() => client.apply({ delete: [undefined] }), /deletes must be a string, not Undefined/],
    [() => client.add(key, 1, { requestId: {} }), /requestId must be a string, not Object/],
    [() => client.lock({ id: 1 }, () => client.put(key, "v")), /name must be a string, not Object/],
    [() => client.watchLock({ id: 1 }).next(), /name must be a string, not Object/],
    [() => kv.put({ key, value: { kind: { case: "data", value: "text" } } }), /data must be a Uint8Array, not String/],
  ];
  for (const [call, message] of calls) await assert.rejects(call, { code: status.INVALID_ARGUMENT, message });
  assert.equal(await client.get(key), undefined);
  await client.put(`${key}🙂`, "🙂");
  assert.equal(await client.get(`${key}🙂`), "🙂");
});

test("an amount is rejected unless it is an integer", async () => {
  for (const amount of ["", [], true, 1.5]) await assert.rejects(client.add("amounts", amount), /must be an integer/);
  assert.equal(await client.add("amounts", -2n), -2n);
});

test("a request is rejected if protobuf would drop or mangle a field", async () => {
  const [key, value] = ["mangled", { kind: { case: "text", value: "v" } }];
  const [kv, instance] = [client.stub(KeyValueService), { service: key, port: 80 }];
  const calls = [
    [() => kv.put({ key, value, ttlMs: 1000 }), /ttlMs is unknown/],
    [() => kv.put({ key, value: { kind: { case: "string", value: "v" } } }), /one of the cases/],
    [() => kv.apply({ condition: [{ key }], puts: [{ key, value }] }), /condition is unknown/],
    [() => kv.apply({ puts: [{ key, value, expires: 1 }] }), /expires is unknown/],
    [() => kv.putMany([{ entries: [{ key, value, ttlMs: 1000 }] }]), /ttlMs is unknown/],
    [() => kv.list({ prefx: key }), /prefx is unknown/],
    [() => client.register({ ...instance, healthCheck: { target: "tcp://" } }), /healthCheck is unknown/],
    [() => client.register({ ...instance, check: "tcp://" }), /Check must be an object/],
    [() => client.register({ ...instance, tags: "v2" }), /tags must be an array/],
    [() => client.resolve(key, { tags: { version: "2" } }), /tags must be an array/],
    [() => client.watchService(key, { tags: "v2" }).next(), /tags must be an array/],
    [() => client.stub(QueryService).ask({ name: key, tags: "web" }).next(), /tags must be an object/],
  ];
  for (const [call, message] of calls) await assert.rejects(call, { code: status.INVALID_ARGUMENT, message });
  assert.equal(await client.get(key), undefined);
  assert.deepEqual(await client.resolve(key), []);
});
