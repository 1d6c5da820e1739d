import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

const schema = loadSync("gossip/v1/kv.proto", { includeDirs: ["../../../proto"] });
const { KeyValueService } = grpc.loadPackageDefinition(schema).gossip.v1;
const kv = new KeyValueService(process.argv[2], grpc.credentials.createInsecure());
const call = (method, request) => promisify(kv[method]).call(kv, request, { deadline: Date.now() + 30_000 });

await call("put", { key: "greeting", value: { text: "hello" } });
console.log((await call("get", { key: "greeting" })).entry.value.text);
