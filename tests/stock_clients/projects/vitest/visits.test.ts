import { spawn } from "node:child_process";
import { createInterface } from "node:readline";
import { Client } from "gossip-grpc";
import { expect, onTestFinished, test } from "vitest";

function startNode(): Promise<string> {
  const ports = ["--peer-listen", "127.0.0.1:0", "--client-listen", "127.0.0.1:0"];
  const node = spawn("gossip-grpc", ["node", "--in-memory", "--log-format", "json", ...ports]);
  onTestFinished(() => void node.kill());
  return new Promise((resolve, reject) => {
    node.on("error", reject).on("exit", () => reject(new Error("the node did not start")));
    createInterface(node.stderr).on("line", (line) => {
      if (line.includes('"client_address"')) resolve(JSON.parse(line).client_address);
    });
  });
}

test("visits are counted", async () => {
  const client = new Client({ address: await startNode() });
  onTestFinished(() => client.close());
  expect(await client.add("visits")).toBe(1n);
}, 60_000);
