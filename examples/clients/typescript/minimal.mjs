import { randomUUID } from "node:crypto";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

const options = { includeDirs: ["proto"], keepCase: true, longs: String, enums: String, defaults: true };
const { CounterService } = grpc.loadPackageDefinition(loadSync("gossip/v1/counter.proto", options)).gossip.v1;
const counters = new CounterService(process.argv[2], grpc.credentials.createInsecure());
const add = (request) => promisify(counters.add).call(counters, request, { deadline: Date.now() + 30_000 });

const request = { key: "visits", amount: 1, request_id: randomUUID() };
await add(request);
console.log((await add(request)).counter.value); // 1, because a retry has the same request_id
