// Permanent registrations and their checks. `make clients` runs this with a node at GOSSIP_ADDRESS.
import assert from "node:assert/strict";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "gossip-grpc";
import { CheckStatus } from "gossip-grpc/v1/discovery";

const client = new Client();
after(() => client.close());

const limit = { timeout: 60_000 };
const heartbeat = (id) => ({ id, heartbeat: { seconds: 3600n }, initialStatus: CheckStatus.PASSING });
const role = (service, id) => ({ service, port: 80, id, tags: [id] });

/** Waits for the tags, weight and cause of the healthy instances. */
async function until(service, wanted) {
  const describe = ({ tags, weight, cause }) => `[${tags}] ${weight} ${cause}`;
  while ((await client.resolve(service)).map(describe).join() !== wanted) await sleep(20);
}

test("the worst check of a registration or its machine decides", limit, async () => {
  const instance = { service: "Order_Service", port: 0, checks: ["queue", "db"].map(heartbeat), warningWeight: 5 };
  await client.registerPermanently(instance);
  await until("order_service", "[] 100 ");
  assert.equal(await client.heartbeat(instance, { checkId: "db", warning: "slow" }), true);
  await until("order_service", "[] 5 db: slow");
  const [listed] = await Array.fromAsync(client.listInstances("order_service"));
  assert.equal(listed.hasWarning, true);
  assert.deepEqual(listed.registrations[0].checks.map(({ output }) => output).sort(), ["", "slow"]);
  await assert.rejects(client.heartbeat(instance, { problem: "down", warning: "slow" }), TypeError);

  await client.registerMachineCheck(heartbeat("disk"));
  assert.equal(await client.heartbeatMachine("disk", { problem: "full" }), true);
  await until("order_service", "");
  assert.deepEqual(await Array.fromAsync(client.listMachineChecks(), ({ check }) => check.output), ["full"]);
  assert.equal(await client.deregisterMachineCheck("disk"), true);
  await until("order_service", "[] 5 db: slow");
});

test("an ID selects one of two roles on a port", limit, async () => {
  for (const id of ["read", "write"]) await client.registerPermanently({ ...role("roles", id), check: heartbeat(id) });
  await client.heartbeat(role("roles", "write"), { problem: "demoted" });
  await until("roles", "[read] 100 ");
  assert.equal(await client.deregister(role("roles", "read")), true);
  const [{ registrations }] = await Array.fromAsync(client.listInstances("roles"));
  assert.deepEqual(
    registrations.map(({ id }) => id),
    ["write"],
  );

  await client.register(role("held", "read"));
  await client.register(role("Held", "write"));
  await (await client.register(role("held", "write"))).drain({ wait: 0 });
  await until("held", "[read] 100 ");
});

test("a watch replaces an instance whose name changes its case", limit, async () => {
  const lists = client.watchService("hosted");
  for (const name of ["hosted", "HOSTED"]) {
    await client.registerPermanently({ ...role(name, "main"), address: "192.0.2.1" }, { externalNode: "cloud" });
    let found = [];
    while (!found.some(({ service }) => service === name)) found = (await lists.next()).value;
    assert.deepEqual(
      found.map(({ nodeId, isExternal }) => [nodeId, isExternal]),
      [["cloud", true]],
    );
  }
  await lists.return();
});
