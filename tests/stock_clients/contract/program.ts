// The contract's program in TypeScript. ../contract_programs.py describes the protocol.
import { createInterface } from "node:readline";
import { Client, GossipError, type Instance } from "gossip-grpc";

type Words = unknown[];
type Verb = (words: [string, string, string], options: { timeout: number }) => Promise<Words> | AsyncIterable<Words>;

const client = new Client();
const describe = (instances: Instance[]) => instances.map(({ address, port }) => `${address}:${port}`);
const none = () => [];

const verbs: Record<string, Verb> = {
  get: async ([key], options) => [await client.get(key, options)].filter((value) => value !== undefined),
  put: ([key, value], options) => client.put(key, value, options).then(none),
  delete: ([key], options) => client.delete(key, options).then(none),
  create: async ([key, value], options) => [await client.create(key, value, options)],
  append: ([key, word], options) => client.update(key, (text) => `${text ?? ""}${word},`, options).then(none),
  add: async ([key, amount], options) => [await client.add(key, Number(amount), options)],
  publish: ([topic, text], options) => client.publish(topic, text, options).then(none),
  copies: ([nodes], options) => client.waitForCopies({ nodes: Number(nodes), ...options }).then(none),
  register: ([service, address, port]) => client.register({ service, address, port: Number(port) }).then(none),
  resolve: ([service], options) => client.resolve(service, options).then(describe),
  async *watch([service]) {
    for await (const instances of client.watchService(service)) yield describe(instances);
  },
  async *mirror([prefix]) {
    for await (const { isStale, entries } of client.mirror(prefix).changes()) {
      yield [isStale ? "stale" : "current", ...[...entries].map(([key, value]) => `${key}=${value}`)];
    }
  },
  async *subscribe([topic]) {
    for await (const { payload } of client.subscribe(topic)) yield [payload];
  },
};

async function serve(line: string) {
  const [id, seconds, verb = "", ...words] = line.split(" ");
  const respond = (...response: Words) => console.log([id, ...response].join(" "));
  try {
    const result = (verbs[verb] as Verb)(words as [string, string, string], { timeout: 1e3 * Number(seconds) });
    if (result instanceof Promise) return respond("ok", ...(await result));
    for await (const item of result) respond("item", ...item);
  } catch (error) {
    if (!(error instanceof GossipError)) throw error;
    respond("error", error.reason ?? "-", error.mayHaveTakenEffect ? "maybe" : "no", error.message.replace(/\s+/g, " "));
  }
}

console.log("ready");
for await (const line of createInterface({ input: process.stdin })) void serve(line);
client.close();
