// Every write in the schema whose response has a session counts. The server answers any request, so a new method needs no case.
import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { after, test } from "node:test";
import { promisify } from "node:util";
import { create, fromBinary, getOption, toBinary } from "@bufbuild/protobuf";
import { Metadata, Server, ServerCredentials, status } from "@grpc/grpc-js";
import { Client, Receipt } from "gossip-grpc";
import { ClusterService } from "gossip-grpc/v1/cluster";
import { Retry, rule, SyncStatus } from "gossip-grpc/v1/common";

const files = readdirSync(new URL("../src/gen/gossip/v1", import.meta.url)).filter((name) => name !== "peer_pb.ts");
const modules = await Promise.all(files.map((name) => import(`gossip-grpc/v1/${name.replace("_pb.ts", "")}`)));
const writes = modules
  .flatMap(Object.values)
  .flatMap((exported) => (exported.kind === "service" ? exported.methods : []))
  .filter((method) => ["unary", "client_streaming"].includes(method.methodKind))
  .filter((method) => getOption(method, rule).retry !== Retry.READ_ONLY && method.output.field.session);

const server = new Server();
const node = { awaited: [], writeFailure: undefined, waitFailure: undefined };

function serve(method, handle) {
  const kinds = { unary: "unary", client_streaming: "clientStream", server_streaming: "serverStream" };
  const encode = (response) => Buffer.from(toBinary(method.output, create(method.output, response)));
  const decode = (bytes) => fromBinary(method.input, bytes);
  server.register(`/${method.parent.typeName}/${method.name}`, handle, encode, decode, kinds[method.methodKind]);
}

function describeFailure(reason) {
  const metadata = new Metadata();
  metadata.set("gossip-reason", reason);
  return { code: status.ABORTED, details: reason, metadata };
}

const session = { dots: [{ origin: { nodeId: "a", generation: 1n }, sequence: 7n }] };
for (const method of writes)
  serve(method, (call, respond) => {
    const answer = () => respond(node.writeFailure, { session });
    method.methodKind === "unary" ? answer() : call.on("end", answer).resume();
  });
serve(ClusterService.method.waitForCopies, ({ request }, respond) => {
  node.awaited.push([request.session.dots[0]?.sequence, request.nodes, request.zone]);
  respond(node.waitFailure, {});
});
serve(ClusterService.method.watchNode, (call) =>
  call.write({ nodeId: "a", isReady: true, syncStatus: SyncStatus.IN_SYNC, timeout: { seconds: 3600n } }),
);
const port = await promisify(server.bindAsync).call(server, "127.0.0.1:0", ServerCredentials.createInsecure());
const client = new Client({ address: `127.0.0.1:${port}` });
after(() => {
  client.close();
  server.forceShutdown();
});

test("the schema has such writes", () => {
  for (const name of ["AddWindow", "PutMany"]) assert.ok(writes.some((method) => method.name === name));
});

for (const method of writes)
  test(`${method.parent.name}.${method.name} counts for a wait`, async () => {
    const write = (view, options) =>
      view.stub(method.parent)[method.localName](method.methodKind === "unary" ? {} : [{}], options);
    const [receipt, view] = [new Receipt(), client.withCopies({ nodes: 2, zone: "office" })];
    Object.assign(node, { awaited: [], writeFailure: describeFailure("RECORD_LIMIT"), waitFailure: undefined });
    await assert.rejects(write(view, { receipt }), { mayHaveTakenEffect: false });
    node.writeFailure = undefined;
    await write(client, { receipt });
    await client.waitForCopies({ receipt });
    await write(view);
    assert.deepEqual(node.awaited, [
      [7n, 0, ""],
      [7n, 2, "office"],
    ]);

    node.waitFailure = describeFailure("COPIES_MISSING");
    await assert.rejects(write(view), { reason: "COPIES_MISSING", mayHaveTakenEffect: true });

    Object.assign(node, { writeFailure: describeFailure("OUTCOME_UNKNOWN"), waitFailure: undefined });
    await assert.rejects(write(client, { receipt }), { mayHaveTakenEffect: true });
    node.writeFailure = undefined;
    await write(client, { receipt });
    await assert.rejects(client.waitForCopies({ receipt }), { reason: "SESSION_LOST" });
  });

test("a view checks its demand before any write, and closing it ends nothing", async () => {
  for (const copies of [{ nodes: 0 }, { nodes: 101 }, { nodes: "2" }, { zone: 1 }, { copies: 2 }])
    assert.throws(() => client.withCopies(copies));
  client.withCopies().close();
  await client.put("key", "value");
});

test("an upload whose source fails makes the waits of its receipt fail", async () => {
  const receipt = new Receipt().add({ ...session, clock: 1n, complete: [] });
  const method = writes.find(({ name }) => name === "PutMany");
  async function* read() {
    yield {};
    throw new Error("the file is damaged");
  }
  await assert.rejects(client.stub(method.parent).putMany(read(), { receipt }), /damaged/);
  await assert.rejects(client.waitForCopies({ receipt }), { reason: "SESSION_LOST" });
});

test("a receipt that has forgotten an origin fails every wait, also as a part of another receipt", async () => {
  Object.assign(node, { writeFailure: undefined, waitFailure: undefined });
  const [blocks, origins] = [new Receipt(), new Receipt()];
  const write = (generation, sequence) => ({
    clock: 1n,
    dots: [{ origin: { nodeId: "a", generation }, sequence }],
    complete: [],
  });
  for (let number = 0n; number <= 500n; number++) {
    blocks.add(write(1n, 1n + 8192n * number));
    origins.add(write(1n + number, 1n));
  }
  await client.waitForCopies({ receipt: blocks });
  for (const receipt of [origins, new Receipt().add(origins.session)])
    await assert.rejects(client.waitForCopies({ receipt }), { reason: "SESSION_LOST" });
});
