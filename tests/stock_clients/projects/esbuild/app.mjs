import assert from "node:assert/strict";
import { Client } from "gossip-grpc";
import { SetService } from "gossip-grpc/v1/set";

assert.equal(require("gossip-grpc").Client, Client, "the bundle has two copies of the library");

const client = new Client();
const elements = [{ kind: { case: "text", value: "pear" } }];
client.stub(SetService).add({ key: "fruit", elements }).finally(() => client.close());
