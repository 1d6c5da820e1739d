// `make clients` runs this with a node at GOSSIP_ADDRESS.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Client } from "gossip-grpc";

test("a long wait behind a hold of the same client is logged", async (t) => {
  const { promise: warning, resolve: warn } = Promise.withResolvers();
  const own = new Client({ logger: { warn } });
  t.after(() => own.close());
  const { promise: granted, resolve: grant } = Promise.withResolvers();
  const reader = own.lock("shared", () => Promise.all([grant(), warning]), { limit: 2 });
  await granted;
  await own.lock("shared", () => {}, { limit: 2 });
  assert.equal(await own.lock("shared", () => "acquired"), "acquired");
  assert.match((await reader)[1], /the lock shared, which this client holds itself/);
});

test("the work under a lock cannot wait for that lock", async (t) => {
  const own = new Client();
  t.after(() => own.close());
  const { promise: ended, resolve: end } = Promise.withResolvers();
  const askAgain = (options) => own.lock("nested", () => "acquired", { wait: 3_000, ...options });
  let later;
  await own.lock("nested", async (hold) => {
    const expected = { reason: "LOCK_HELD", message: /would wait for itself/ };
    await assert.rejects(askAgain(), expected);
    await assert.rejects(own.lock("another", askAgain.bind(null, { limit: 2 })), expected);
    assert.ok(hold.isHeld);
    later = ended.then(() => askAgain());
  });
  end();
  assert.equal(await later, "acquired");
  assert.equal(await own.lock("nested", () => askAgain({ limit: 2 }), { limit: 2 }), "acquired");
});
