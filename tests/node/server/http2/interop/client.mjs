// The grpc-js client of cases.py.
import { once } from "node:events";
import { readFileSync } from "node:fs";
import grpc from "@grpc/grpc-js";

// grpc-js sets the compression for a whole channel.
const connect = (algorithm) =>
  new grpc.Client(process.argv[2], grpc.credentials.createInsecure(), {
    "grpc.enable_http_proxy": 0,
    "grpc.default_compression_algorithm": grpc.compressionAlgorithms[algorithm],
  });
const clients = { identity: connect("identity"), gzip: connect("gzip") };
const unchanged = (bytes) => bytes;

async function runCase(line) {
  const [method, timeout, encoding, ...steps] = line.split(" ");
  const metadata = new grpc.Metadata();
  metadata.set("echo", "value");
  metadata.set("echo-bin", Buffer.alloc(4, 0xab));
  const options = { deadline: Date.now() + Number(timeout) };
  const call = clients[encoding].makeBidiStreamRequest(`/${method}`, unchanged, unchanged, metadata, options);
  const sizes = [];
  let header = "";
  call.on("metadata", (received) => (header = received.get("echo").join()));
  call.on("data", (response) => sizes.push(response.length));
  const ended = once(call, "end").catch(() => {});
  const finished = new Promise((resolve) => call.on("status", resolve));
  for (const step of steps) {
    const [size, text] = step.split(":");
    if (step === "read") await once(call, "data");
    else if (step === "close") call.end();
    else if (step === "cancel") call.cancel();
    else call.write(Buffer.from(text.padEnd(Number(size))));
  }
  const [status] = await Promise.all([finished, ended]);
  const trailer = Buffer.concat(status.metadata.get("echo-bin")).toString("hex");
  return [status.code, Buffer.from(status.details).toString("hex"), header, trailer, sizes.join()].join("|");
}

const results = await Promise.all(readFileSync(0, "utf8").trim().split("\n").map(runCase));
console.log(results.join("\n"));
for (const client of Object.values(clients)) client.close();
