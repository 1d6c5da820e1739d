// An HTTP service that registers itself, follows its flags and peers, counts its visits, and answers a query.
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";
import type { ProtoGrpcType as Cluster } from "./gen/cluster.js";
import type { ProtoGrpcType as Counter } from "./gen/counter.js";
import type { ProtoGrpcType as Discovery } from "./gen/discovery.js";
import type { ProtoGrpcType as KeyValue } from "./gen/kv.js";
import type { ProtoGrpcType as Query } from "./gen/query.js";

const { GOSSIP_ADDRESS = "gossip-grpc:7947", TLS_DIR = "/tls", POD_IP = "127.0.0.1", PORT = "8080" } = process.env;
const { GOSSIP_TOKEN, GOSSIP_ZONE: zone } = process.env;
const files = ["cluster", "counter", "discovery", "kv", "query"].map((name) => `gossip/v1/${name}.proto`);
const schema = loadSync(files, { includeDirs: ["proto"], keepCase: true, longs: String, enums: String, defaults: true });
const api = (grpc.loadPackageDefinition(schema) as unknown as Cluster & Counter & Discovery & KeyValue & Query).gossip.v1;
const holder = randomUUID();
const headers = grpc.Metadata.fromHttp2Headers({ "gossip-prefer-in-sync": holder });
if (GOSSIP_TOKEN) headers.set("authorization", `Bearer ${GOSSIP_TOKEN}`);
const tlsFiles = GOSSIP_TOKEN ? ["ca.crt"] : ["ca.crt", "client.key", "client.crt"];
const withDeadline = () => ({ deadline: Date.now() + 5_000 });

/** One connection, and so one node. */
class Connection {
  private tls = tlsFiles.map((name) => readFileSync(`${TLS_DIR}/${name}`));
  private credentials = grpc.credentials.createSsl(...this.tls);
  private channel = new grpc.Channel(GOSSIP_ADDRESS, this.credentials, {
    "grpc.ssl_target_name_override": "gossip-grpc",
    "grpc.use_local_subchannel_pool": 1, // otherwise channels may share a connection
    "grpc.keepalive_time_ms": 10_000, // detects a hung node
    "grpc.keepalive_timeout_ms": 5_000,
    "grpc.enable_http_proxy": 0,
    "grpc.service_config": readFileSync("proto/service_config.json", "utf8"),
  });
  private streams: grpc.Call[] = [];
  end!: (cause: string) => void;
  ended = new Promise<string>((resolve) => (this.end = resolve));

  stub<T>(Service: new (...args: ConstructorParameters<typeof grpc.Client>) => T): T {
    return new Service(GOSSIP_ADDRESS, this.credentials, { channelOverride: this.channel });
  }

  follow<T>(stream: grpc.ClientReadableStream<T>, onResponse: (response: T) => void) {
    this.streams.push(stream.on("data", onResponse));
    // Nodes up to 0.5.0 do not implement WatchNode.
    stream.on("error", (error: grpc.ServiceError) => error.code === grpc.status.UNIMPLEMENTED || this.end(error.message));
  }

  close() {
    this.streams.forEach((stream) => stream.cancel());
    this.channel.close();
  }
}

let current = new Connection();
let connectTimeout = 5_000; // grows after a timeout, so that reconnects do not overload a slow node
let disconnectedAt = Date.now();
let flags: Map<string, string | undefined> | undefined;
let peers = new Set<string>();

/** Resolves once this process has its flags, from this node or an earlier one. */
function followFlags(node: Connection) {
  const snapshot: NonNullable<typeof flags> = new Map();
  const watch = node.stub(api.KeyValueService).watch({ prefix: "flags/", report_sync: true, allow_batches: true }, headers);
  return new Promise<void>((resolve) =>
    node.follow(watch, (response) => {
      for (const event of response.batch.length ? response.batch : [response]) {
        if (event.entry) snapshot.set(event.key, event.entry.value?.text);
        else snapshot.delete(event.key);
        if (event.sync?.has_synced) flags = snapshot; // the snapshot is complete
      }
      if (flags) resolve();
    }),
  );
}

/** Moves to a new connection once its node has accepted the registration. */
async function moveTo(node: Connection) {
  const discovery = node.stub(api.DiscoveryService);
  const registration = { service: "shop", address: POD_IP, port: Number(PORT), holder, zone };
  const register = () => new Promise((resolve) => node.follow(discovery.hold({ registration }, headers), resolve));
  const accepted = followFlags(node).then(register); // requests arrive as soon as the instance is registered
  const problem = await Promise.race([accepted.then(() => ""), node.ended, sleep(connectTimeout, "timeout")]);
  if (problem === "timeout") connectTimeout = Math.min(2 * connectTimeout, 60_000);
  if (problem) {
    node.end(problem);
    return node.close();
  }
  [connectTimeout, disconnectedAt] = [5_000, Infinity];

  const listed: typeof peers = new Set();
  node.follow(discovery.watch({ service: "shop", report_sync: true, allow_deltas: true }, headers), (list) => {
    if (!list.is_delta && !list.offset) listed.clear();
    for (const { address, port } of list.removed) listed.delete(`${address}:${port}`);
    for (const { address, port } of list.instances) listed.add(`${address}:${port}`);
    if (list.sync?.has_synced && !list.has_more) peers = listed;
  });
  node.follow(node.stub(api.ClusterService).watchNode({}, headers), (state) => state.should_reconnect && node.end("age"));
  const queries = node.stub(api.QueryService);
  node.follow(queries.respond({ name: "version" }, headers), ({ query }) => {
    if (!query) return;
    const answer = { name: query.name, id: query.id, node_id: query.node_id, payload: { text: "typescript" } };
    queries.answer(answer, headers, withDeadline(), (error) => error && console.error(`cannot answer: ${error.message}`));
  });

  const previous = current;
  current = node;
  await sleep(1_000); // lets the new registration replicate before the previous one ends
  previous.close();
}

/** All attempts have the same request_id, so the visit counts once. Retries outlast a failover, but not an outage. */
async function countVisit() {
  if (!flags) throw new Error("the flags are not loaded yet");
  const request = { key: "visits", amount: 1, request_id: randomUUID() };
  for (const deadline = Date.now() + 60_000; ; await sleep(200)) {
    const counters = current.stub(api.CounterService);
    try {
      await promisify((done: grpc.requestCallback<unknown>) => counters.add(request, headers, withDeadline(), done))();
      return;
    } catch (error) {
      const { code, metadata } = error as grpc.ServiceError;
      const isRejected = code !== grpc.status.UNAVAILABLE && metadata.get("gossip-reason").length > 0;
      if (isRejected || Date.now() > Math.min(deadline, disconnectedAt + 10_000)) throw error;
    }
  }
}

createServer((_, response) =>
  countVisit().then(
    () => response.end(`banner=${flags?.get("flags/banner") ?? ""} peers=${[...peers].join(",")}\n`),
    (error) => response.writeHead(503).end(`${error}\n`),
  ),
).listen(Number(PORT), POD_IP);

for (; ; await sleep(100 + 400 * Math.random())) {
  const node = new Connection();
  await moveTo(node);
  console.error(`reconnecting: ${await node.ended}`);
  disconnectedAt = Math.min(disconnectedAt, Date.now());
}
