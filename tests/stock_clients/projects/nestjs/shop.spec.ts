import { Injectable, OnModuleDestroy } from "@nestjs/common";
import { Test } from "@nestjs/testing";
import { Client, GossipError } from "gossip-grpc";
import { SetService } from "gossip-grpc/v1/set";

@Injectable()
class Shop implements OnModuleDestroy {
  constructor(readonly client: Client) {}

  onModuleDestroy() {
    this.client.close();
  }
}

test("a provider uses the client, its stubs and its errors", async () => {
  const providers = [Shop, { provide: Client, useFactory: () => new Client() }];
  const module = await Test.createTestingModule({ providers }).compile();
  const { client } = module.get(Shop);
  try {
    await client.put("bytes", Buffer.from("tea"));
    expect(await client.update("bytes", (value) => value ?? "")).toHaveLength(3);
    await client.stub(SetService).add({ key: "fruit", elements: [{ kind: { case: "text", value: "pear" } }] });
    await expect(client.put("", "")).rejects.toBeInstanceOf(GossipError);
  } finally {
    await module.close();
  }
});
