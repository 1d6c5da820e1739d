// `make clients` runs this with a node at GOSSIP_ADDRESS.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Client } from "gossip-grpc";

test("a long wait behind a hold of the same client is logged", async (t) => {
  const { promise: warning, resolve: warn } = Promise.withResolvers();
  const own = new Client({ logger: { warn } });
  t.after(() => own.close());
  let inner;
  await own.lock("nested", async () => {
    inner = own.lock("nested", () => "acquired");
    assert.match(await warning, /the lock nested, which this client holds itself/);
  });
  assert.equal(await inner, "acquired");
});
