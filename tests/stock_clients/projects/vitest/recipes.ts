import * as grpc from "@grpc/grpc-js";
import { Client } from "gossip-grpc";
import { expect } from "vitest";

const client = new Client();
const InventoryClient = grpc.Client;

// RECIPES

expect([order.total, allowed]).toEqual([3, true]);
const health = await new Promise((resolve) =>
  inventory.makeUnaryRequest("/grpc.health.v1.Health/Check", () => Buffer.alloc(0), String, {}, resolve),
);
expect(health).toBeNull();
inventory.close();
client.close();
