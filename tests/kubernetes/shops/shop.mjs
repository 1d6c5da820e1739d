// The counterpart of shop.py. Unlike the example, it makes no conditional write, whose outcome a fault may leave unknown.
import { createServer } from "node:http";
import { Client } from "gossip-grpc";

const client = new Client({ timeout: 30_000 });
const flags = await client.mirror("flags/").ready();
let peers = [];

createServer((_, response) =>
  client.add("visits").then(
    () => response.end(`banner=${flags.get("flags/banner") ?? ""} peers=${peers.join(",")}\n`),
    (error) => response.writeHead(503).end(`${error}\n`),
  ),
).listen(8080, process.env.POD_IP);
await client.register({ service: "shop", address: process.env.POD_IP, port: 8080 });
for await (const instances of client.watchService("shop")) peers = instances.map((one) => `${one.address}:${one.port}`);
