// Writes measures how many small writes a server takes from the callers of one client, each waiting for its answer.
//
//	writes etcd|redis|gossip-grpc|unary ADDRESS CALLERS SECONDS
//
// It prints the writes per second, and how many there were in all.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

const keys = 1000 // of each caller

var value = strings.Repeat("v", 100)

var written atomic.Int64

type put func(ctx context.Context, key string) error

func connect(server, address string) (put, error) {
	switch server {
	case "etcd":
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{address}, DialTimeout: 10 * time.Second})
		return func(ctx context.Context, key string) error {
			_, err := client.Put(ctx, key, value)
			return err
		}, err
	case "redis":
		client := redis.NewClient(&redis.Options{Addr: address})
		return func(ctx context.Context, key string) error { return client.Set(ctx, key, value, 0).Err() }, nil
	case "gossip-grpc", "unary":
		client, err := gossip.New(gossip.Config{Addresses: []string{address}})
		var options []grpc.CallOption
		if server == "unary" { // a call with an option is not pipelined
			options = append(options, grpc.EmptyCallOption{})
		}
		text := &gossipv1.Value{Kind: &gossipv1.Value_Text{Text: value}}
		return func(ctx context.Context, key string) error {
			_, err := client.KV.Put(ctx, &gossipv1.KeyValueServicePutRequest{Key: key, Value: text}, options...)
			return err
		}, err
	}
	return nil, fmt.Errorf("%s is none of etcd, redis, gossip-grpc and unary", server)
}

func main() {
	if len(os.Args) != 5 {
		fail(fmt.Errorf("usage: writes etcd|redis|gossip-grpc|unary ADDRESS CALLERS SECONDS"))
	}
	callers, err := strconv.Atoi(os.Args[3])
	fail(err)
	seconds, err := strconv.ParseFloat(os.Args[4], 64)
	fail(err)
	write, err := connect(os.Args[1], os.Args[2])
	fail(err)
	measure(write, callers, time.Second/2) // connects, and warms up
	rate := measure(write, callers, time.Duration(seconds*float64(time.Second)))
	fmt.Printf("%.0f %d\n", rate, written.Load())
}

func measure(write put, callers int, duration time.Duration) float64 {
	before := written.Load()
	var group sync.WaitGroup
	begun := time.Now()
	for caller := range callers {
		group.Go(func() {
			for number := 0; time.Since(begun) < duration; number++ {
				ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
				fail(write(ctx, fmt.Sprintf("caller-%d/%d", caller, number%keys)))
				cancel()
				written.Add(1)
			}
		})
	}
	group.Wait()
	return float64(written.Load()-before) / time.Since(begun).Seconds()
}

func fail(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "writes:", err)
		os.Exit(1)
	}
}
