// The worker in TypeScript. ../lock_bank.py describes it.
import { randomInt } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, GossipError, type Hold } from "gossip-grpc";

const client = new Client();
const now = process.hrtime.bigint;
const log = (...words: unknown[]) => console.log(words.join(" "));

function isHeld(name: string, hold: Hold): boolean {
  const [at, isValid] = [now(), hold.isHeld];
  if (isValid) log("held", name, hold.place, hold.token, at);
  return isValid;
}

async function transfer(hold: Hold, number: number): Promise<void> {
  const [first, amount] = [randomInt(4), randomInt(1, 51)];
  const changes = { [`accounts/${first}`]: -amount, [`accounts/${(first + randomInt(1, 4)) % 4}`]: amount };
  const askedAt = now();
  const entries = await client.getMany(Object.keys(changes), { linearizable: true });
  const words = ["transfer", askedAt, now()];
  const put: Record<string, string> = {};
  for (const [key, change] of Object.entries(changes)) {
    const old = String(entries[key]?.value ?? "100:");
    put[key] = `${Number.parseInt(old) + change}:${hold.token}.${number}`;
    words.push(key, old, put[key]);
  }
  log(...words);
  await sleep(30);
  try {
    await client.apply({ hold, put });
  } catch (error) {
    if (error instanceof GossipError) log("outcome", now(), error.mayHaveTakenEffect ? "unknown" : (error.reason ?? "rejected"));
    throw error;
  }
  log("outcome", now(), "ok");
}

async function work(hold: Hold): Promise<void> {
  for (let number = 0; isHeld("bank", hold) && number < 5; number++) await transfer(hold, number);
}

async function workAsTeller(place: Hold): Promise<void> {
  isHeld("tellers", place);
  await client.lock("bank", work, { ttl: 3_000 });
  isHeld("tellers", place);
}

for (; ; await sleep(300)) {
  try {
    await client.lock("tellers", workAsTeller, { ttl: 3_000, limit: 2 });
  } catch (error) {
    if (!(error instanceof GossipError)) throw error;
    console.warn(error.message);
  }
}
