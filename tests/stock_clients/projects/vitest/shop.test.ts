import { createRequire } from "node:module";
import { create } from "@bufbuild/protobuf";
import { Client } from "gossip-grpc";
import { type Entry, EntrySchema } from "gossip-grpc/v1/kv";
import { expect, test } from "vitest";

test("import and require give the same classes", () => {
  expect(createRequire(import.meta.url)("gossip-grpc").Client).toBe(Client);
});

test("the schemas keep their types with an imported protobuf", () => {
  const entry: Entry = create(EntrySchema, { key: "tea" });
  expect(entry.key).toBe("tea");
});

test("the recipes of the guide work", () => import("./recipes.js"));
