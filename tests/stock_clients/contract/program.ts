// The contract's program in TypeScript. ../contract_programs.py describes the protocol.
import { rejects } from "node:assert/strict";
import { createInterface } from "node:readline";
import { PassThrough } from "node:stream";
import { Client, type DrainableRegistration, GossipError, type Hold, type Instance, type Mirror, Receipt } from "gossip-grpc";
import { ClusterService } from "gossip-grpc/v1/cluster";
import { KeyValueService } from "gossip-grpc/v1/kv";

type Words = unknown[];
type Arguments = [string, string, string, string, string, string];
type Verb = (words: Arguments, options: { timeout: number }) => Promise<Words> | AsyncIterable<Words>;

const client = new Client();
const describe = (instances: Instance[]) => instances.map(({ address, port }) => `${address}:${port}`);
const none = () => [];
const registrations = new Map<string, DrainableRegistration>();
const gates = new Map<string, () => void>();
const holds = new Map<string, Hold>();
const openGate = (name: string) => new Promise<void>((resolve) => gates.set(name, resolve));
const parseLimit = (word: string) => (word === "-" ? undefined : 1e3 * Number(word));
let lastMirror: Mirror;

/** Yields the items that a function emits, and then its result or its error. */
async function* relay(run: (emit: (...item: Words) => void) => Promise<Words>): AsyncIterable<Words> {
  const items = new PassThrough({ objectMode: true });
  const result = run((...item) => items.write(item));
  result.catch(none).then(() => items.end());
  yield* items;
  yield await result;
}

const verbs: Record<string, Verb> = {
  get: async ([key], options) => [await client.get(key, options)].filter((value) => value !== undefined),
  put: ([key, value], options) => client.put(key, value, options).then(none),
  peek: async ([key]) => [lastMirror.get(key) ?? ""],
  expire: ([key, seconds], options) => client.put(key, "value", { ...options, ttl: 1e3 * Number(seconds) }).then(none),
  touch: ([key], options) => client.touch(key, 3_600_000, options).then((found) => [String(found)]),
  delete: ([key], options) => client.delete(key, options).then(none),
  create: ([key, value], options) =>
    client.create(key, value, options).then(() => [true], (error) => (error.reason === "CONDITION_FAILED" ? [false] : Promise.reject(error))),
  hold: ([gate, name, ttl, wait, value, limit]) =>
    relay(async (emit) => {
      const work = async (hold: Hold) => {
        holds.set(gate, hold);
        hold.signal.addEventListener("abort", () => hold.signal.reason.reason === "LOCK_LOST" && emit("lost"));
        emit("held", hold.token, hold.place);
        await openGate(gate);
        return ["released"];
      };
      return client.lock(name, work, { ttl: parseLimit(ttl), wait: parseLimit(wait), value, limit: Number(limit) });
    }),
  async *abandon([gate, name]) {
    const controller = new AbortController();
    void openGate(gate).then(() => controller.abort("cancelled"));
    yield [await client.lock(name, () => "held", { ttl: 60_000, signal: controller.signal }).catch((reason) => reason)];
  },
  holds: async ([gate]) => [holds.get(gate)!.isHeld],
  lead: ([gate, service]) => client.register({ service, address: "192.0.2.7", port: 1, hold: holds.get(gate) }).then(none),
  fenced: ([gate, key, value], options) => client.apply({ hold: holds.get(gate), put: { [key]: value } }, options).then(none),
  async *leader([name]) {
    for await (const leader of client.watchLock(name)) yield leader ? [leader.token, leader.value] : [];
  },
  async read([mode, ...keys], options) {
    const entries = await client.getMany(keys, { ...options, linearizable: mode === "linearizable" });
    return keys.map((key) => `${key}=${entries[key]?.value ?? ""}`);
  },
  confirm: async ([key], options) => [(await client.get(key, { ...options, linearizable: true })) ?? ""],
  async claim([key, value], options) {
    const entry = await client.create(key, value, { ...options, ttl: 600_000 });
    await client.apply({ conditions: { [key]: entry }, put: { [key]: `${entry.value}!` }, keepExpiry: true }, options);
    return [entry.value];
  },
  async *rename([gate, key, newKey]) {
    const [opened, conditions] = [openGate(gate), await client.getMany([key, newKey])];
    yield ["read"];
    await opened;
    await client.apply({ conditions, put: { [newKey]: conditions[key]!.value }, delete: [key] });
    yield ["written"];
  },
  linger: ([gate, key, ttl], options) =>
    relay(async (emit) => {
      const change = async (text: unknown) => {
        if (!gates.has(gate)) await (emit("read"), openGate(gate));
        return `${text ?? ""}+`;
      };
      await client.update(key, change, { ...options, ttl: parseLimit(ttl) });
      return ["written"];
    }),
  async append([key, word], options) {
    let attempts = 0;
    await client.update(key, (text) => (attempts++, `${text ?? ""}${word},`), options);
    return [attempts];
  },
  nest: ([key]) => client.update(key, async (text) => `${text ?? (await client.update(key, () => "inner"))},outer`).then(none),
  async list([prefix], options) {
    const keys = [];
    for await (const { key } of client.list(prefix, options)) keys.push(key);
    return keys;
  },
  counter: async ([key], options) => [await client.getCounter(key, options)],
  add: async ([key, amount], options) => [await client.add(key, Number(amount), options)],
  publish: ([topic, text], options) => client.publish(topic, text, options).then(none),
  copies: ([nodes], options) => client.stub(ClusterService).waitForCopies({ nodes: Number(nodes), allWrites: true }, options).then(none),
  deposit: ([key, value, nodes], options) => client.withCopies({ nodes: Number(nodes) }).put(key, value, options).then(none),
  register: ([service, address, port]) =>
    client.register({ service, address, port: Number(port) }).then((made) => registrations.set(port, made)).then(none),
  async enrol([service, port, weight], options) {
    const check = { heartbeat: { seconds: 3_600n } };
    await client.registerPermanently({ service, port: Number(port), metadata: { port }, weight: Number(weight), check }, options);
    return [];
  },
  beat: async ([service, port, problem], options) => [await client.heartbeat({ service, port: Number(port) }, { ...options, problem })],
  async flag([key, flags], options) {
    await client.put(key, "value", { ...options, flags: BigInt(flags) });
    return [(await client.getMany([key], options))[key]?.flags];
  },
  async audit([prefix], options) {
    const keys = [];
    for await (const { key } of client.list(prefix, { ...options, linearizable: true })) keys.push(key);
    return keys;
  },
  drain: ([, , port]) => registrations.get(port)!.drain({ wait: 0 }).then(none),
  close: async () => (client.close(), []),
  proceed: async ([key]) => (gates.get(key)!(), []),
  resolve: ([service], options) => client.resolve(service, options).then(describe),
  async *watch([service]) {
    for await (const instances of client.watchService(service)) yield describe(instances);
  },
  async *mirror([prefix]) {
    lastMirror = client.mirror(prefix);
    for await (const { isStale, entries } of lastMirror.changes()) {
      yield [isStale ? "stale" : "current", ...[...entries].map(([key, value]) => `${key}=${value}`)];
    }
  },
  async *keys([prefix]) {
    for await (const { key, value } of client.watch(prefix)) yield [`${key}=${value ?? ""}`];
  },
  async *sell([key, mode], { timeout }) {
    for (const _ of [1, 2]) {
      const options = { timeout, receipt: new Receipt() };
      const entries = [{ key, value: { kind: { case: "text" as const, value: "sale" } } }];
      if (mode === "failed-upload") {
        const upload = client.stub(KeyValueService).putMany([{ entries }, { entries: [] }], options);
        await rejects(upload, { reason: "INVALID_ARGUMENT" });
      } else if (mode.endsWith("upload")) await client.stub(KeyValueService).putMany([{ entries }], options);
      else await client[mode === "publish" ? "publish" : "put"](key, "sale", options);
      yield ["written"];
      await openGate(key);
      const report = (call: Promise<unknown>) => call.then(() => "confirmed", (error) => error.reason);
      yield [await report(client.get(key, options)), await report(client.waitForCopies(options))];
    }
  },
  gaps([topic]) {
    const gaps = new PassThrough({ objectMode: true });
    void (async () => {
      for await (const _ of client.subscribe(topic, { onReady: none, onGap: () => gaps.write(["gap"]) }));
    })().catch((error) => gaps.destroy(error));
    return gaps;
  },
  async *subscribe([topic]) {
    for await (const { payload } of client.subscribe(topic)) yield [payload];
  },
};

async function serve(line: string) {
  const [id, seconds, verb = "", ...words] = line.replaceAll("''", "").split(" ");
  const respond = (...response: Words) => console.log([id, ...response].join(" "));
  try {
    const result = (verbs[verb] as Verb)(words as Arguments, { timeout: 1e3 * Number(seconds) });
    if (result instanceof Promise) return respond("ok", ...(await result));
    for await (const item of result) respond("item", ...item);
  } catch (error) {
    if (error instanceof TypeError || error instanceof RangeError) return respond("error", "-", "no", error.message);
    if (!(error instanceof GossipError)) throw error;
    respond("error", error.reason ?? "-", error.mayHaveTakenEffect ? "maybe" : "no", error.message.replace(/\s+/g, " "));
  }
}

console.log("ready");
for await (const line of createInterface({ input: process.stdin })) void serve(line);
client.close();
