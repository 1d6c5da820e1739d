// An HTTP service that mirrors its flags, registers itself, counts its visits, and keeps a record of the last ten.
import { createServer } from "node:http";
import { Client } from "gossip-grpc";

const { POD_IP = "127.0.0.1", PORT = "8080" } = process.env;
const client = new Client(); // reads GOSSIP_ADDRESS, GOSSIP_TLS_CA and the other variables
const flags = client.mirror("flags/");
await flags.ready({ timeout: 60_000 });

async function visit(path: string): Promise<string> {
  await client.add("visits");
  await client.update("shop/last-visits", (paths) => `${paths ?? ""} ${path}`.trim().split(" ").slice(-10).join(" "));
  const peers = (await client.resolve("shop")).map(({ address, port }) => `${address}:${port}`);
  return `banner=${flags.get("flags/banner") ?? ""} peers=${peers.join(",")}\n`;
}

const server = createServer((request, response) =>
  visit(request.url ?? "/").then(
    (page) => response.end(page),
    (error) => response.writeHead(503).end(`${error}\n`),
  ),
);
await new Promise<void>((resolve) => server.listen(Number(PORT), POD_IP, resolve));
const registration = await client.register({ service: "shop", address: POD_IP, port: Number(PORT) });

process.once("SIGTERM", () => {
  registration.close();
  server.close(() => client.close());
});
