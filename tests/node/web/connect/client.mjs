// Calls a node as programs in JavaScript do, with the official clients of the Connect protocol and of gRPC-Web.
//
// node client.mjs http://HOST:PORT DESCRIPTORS: the second is a FileDescriptorSet of the schema, so nothing is generated.
// It prints a line for each client that saw all that it should, and ends with an error otherwise.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";

import { createFileRegistry, fromBinary } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";
import { Code, ConnectError, createClient } from "@connectrpc/connect";
import * as onNode from "@connectrpc/connect-node";
import * as inBrowsers from "@connectrpc/connect-web";

const [baseUrl, descriptors] = process.argv.slice(2);
const schema = createFileRegistry(fromBinary(FileDescriptorSetSchema, readFileSync(descriptors)));

const transports = {
  "connect, protobuf, node": onNode.createConnectTransport({ baseUrl, httpVersion: "1.1", useBinaryFormat: true }),
  "connect, json, node": onNode.createConnectTransport({ baseUrl, httpVersion: "1.1", useBinaryFormat: false }),
  "grpc-web, protobuf, node": onNode.createGrpcWebTransport({ baseUrl, httpVersion: "1.1" }),
  "connect, json, browser": inBrowsers.createConnectTransport({ baseUrl, useBinaryFormat: false }),
  "connect, protobuf, browser": inBrowsers.createConnectTransport({ baseUrl, useBinaryFormat: true }),
  "grpc-web, protobuf, browser": inBrowsers.createGrpcWebTransport({ baseUrl }),
  "grpc-web, json, browser": inBrowsers.createGrpcWebTransport({ baseUrl, useBinaryFormat: false }),
};

for (const [name, transport] of Object.entries(transports)) {
  const kv = createClient(schema.getService("gossip.v1.KeyValueService"), transport);
  const key = `clients/${name}`;
  const text = (value) => ({ kind: { case: "text", value } });

  const put = await kv.put({ key, value: text("héllo") });
  assert.equal(put.session.dots.length, 1);
  const got = await kv.get({ key, session: put.session }, { timeoutMs: 60_000 });
  assert.deepEqual(got.entry.value.kind, { case: "text", value: "héllo" });
  assert.equal(got.entry.dot.sequence, put.session.dots[0].sequence);

  const missing = await kv.get({ key: "none" }).then(() => assert.fail("it found what is not there"), ConnectError.from);
  assert.equal(missing.code, Code.NotFound);
  const [detail] = missing.findDetails(schema.getMessage("google.rpc.ErrorInfo"));
  assert.equal(detail.reason, "KEY_NOT_FOUND");
  if (name.startsWith("grpc-web")) assert.equal(missing.metadata.get("gossip-reason"), "KEY_NOT_FOUND");

  // Whom the port refuses reads what to do, whatever the protocol.
  const headers = { origin: "http://evil.example" };
  const refused = await kv.get({ key }, { headers }).then(() => assert.fail("it was let in"), ConnectError.from);
  assert.equal(refused.code, Code.PermissionDenied);
  assert.match(refused.rawMessage, /open the node's web UI by its IP address/);

  const leaving = new AbortController();
  const seen = [];
  try {
    for await (const event of kv.watch({ prefix: key }, { signal: leaving.signal })) {
      seen.push(event.entry?.value.kind.value ?? "current");
      if (seen.at(-1) === "current") await kv.put({ key, value: text("later") });
      if (seen.at(-1) === "later") leaving.abort();
    }
  } catch (error) {
    assert.equal(ConnectError.from(error).code, Code.Canceled);
  }
  assert.deepEqual(seen, ["héllo", "current", "later"]);

  if (name.endsWith("node")) {
    // Browsers send no streams.
    async function* batches() {
      yield { entries: [{ key: `${key}/1`, value: text("1") }] };
      yield { entries: [{ key: `${key}/2`, value: text("2") }] };
    }
    assert.equal((await kv.putMany(batches())).written, 2n);
  }
  console.log(`${name}: put, get, error, watch${name.endsWith("node") ? ", upload" : ""}`);
}
