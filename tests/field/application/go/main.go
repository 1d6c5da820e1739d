// The Go part of the application. It prints a line of JSON for each call, and for each list of instances.
//
//	main get                  reads a key once
//	main serve ADDRESS PORT   registers, watches a service, and makes a few calls for each line on stdin
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const timeout = 5 * time.Second

func main() {
	client, err := gossip.Connect()
	check(err)
	get := func(ctx context.Context) error {
		_, err := client.KV.Get(ctx, &gossipv1.KeyValueServiceGetRequest{Key: "app/flag"})
		return err
	}
	if os.Args[1] == "get" {
		measure("Go get", get)
		return
	}
	put := func(ctx context.Context) error {
		request := &gossipv1.KeyValueServicePutRequest{Key: "app/go/" + os.Args[3], Value: gossip.Payload([]byte("x"))}
		_, err := client.KV.Put(ctx, request)
		return err
	}
	port, err := strconv.ParseUint(os.Args[3], 10, 16)
	check(err)
	check(client.Register(context.Background(), &gossip.Registration{Service: "mailer", Address: os.Args[2], Port: uint32(port)}))
	go watchShop(client)
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		go measure("Go get", get)
		go measure("Go put", put)
	}
}

func watchShop(client *gossip.Client) {
	for instances, err := range client.WatchService(context.Background(), "shop") {
		check(err)
		ports := []uint32{}
		for _, instance := range instances {
			ports = append(ports, instance.Port)
		}
		report(map[string]any{"Ports": ports})
	}
}

func measure(activity string, call func(context.Context) error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	begun, problem, detail := time.Now(), "", ""
	if err := call(ctx); err != nil {
		problem, detail = "failed", err.Error()
		if status.Code(err) == codes.DeadlineExceeded {
			problem = "timed out"
		}
	}
	report(map[string]any{"Activity": activity, "Seconds": time.Since(begun).Seconds(), "Problem": problem, "Detail": detail})
}

func report(message map[string]any) {
	line, err := json.Marshal(message)
	check(err)
	fmt.Println(string(line))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
