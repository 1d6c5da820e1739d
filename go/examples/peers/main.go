package main

import (
	"context"
	"log"

	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

func main() {
	ctx := context.Background()
	client, err := gossip.Connect() // reads GOSSIP_ADDRESS
	if err != nil {
		log.Fatal(err)
	}
	if err := client.Register(ctx, &gossip.Registration{Service: "shop", Port: 8080}); err != nil {
		log.Fatal(err)
	}
	for peers, err := range client.WatchService(ctx, "shop") {
		if err != nil {
			log.Fatal(err)
		}
		log.Println("peers:", peers)
	}
}
