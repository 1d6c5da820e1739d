// The service of examples/clients, written with the Go package and its default settings.
package main

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"os"
	"strings"
	"sync/atomic"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctx := context.Background()
	client, err := gossip.Connect()
	check(err)
	check(client.Register(ctx, &gossip.Registration{Service: "shop", Address: os.Getenv("POD_IP"), Port: 8080}))
	go func() {
		check(client.Respond(ctx, "go", func(context.Context, []byte) ([]byte, error) { return []byte("go"), nil }))
	}()

	var banner, peers atomic.Value
	banner.Store("")
	peers.Store("")
	go func() {
		for event, err := range client.WatchPrefix(ctx, "flags/banner") {
			check(err)
			if event.Entry != nil {
				banner.Store(event.Entry.Value.GetText())
			}
		}
	}()
	go func() {
		for instances, err := range client.WatchService(ctx, "shop") {
			check(err)
			var addresses []string
			for _, instance := range instances {
				addresses = append(addresses, fmt.Sprintf("%s:%d", instance.Address, instance.Port))
			}
			peers.Store(strings.Join(addresses, ","))
		}
	}()

	http.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) {
		if _, err := client.Counter.Add(ctx, &gossipv1.CounterServiceAddRequest{Key: "visits", Amount: 1}); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		fmt.Fprintf(w, "banner=%s peers=%s\n", banner.Load(), peers.Load())
	})
	check(http.ListenAndServe(":8080", nil))
}
