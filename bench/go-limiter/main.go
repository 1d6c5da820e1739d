// Sends hits at a fixed rate to the Go limiter or to Redis, and fails unless all are admitted. See bench/go_limiter.py.
package main

import (
	"context"
	"flag"
	"log"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	"github.com/gossip-grpc/gossip-grpc/go/gossip"
	"github.com/redis/go-redis/v9"
)

const (
	limit   = 100_000
	window  = 24 * time.Hour
	callers = 8
	tick    = 10 * time.Millisecond
)

var (
	system  = flag.String("system", "", "gossip-grpc or Redis")
	address = flag.String("address", "", "the server")
	prefix  = flag.String("prefix", "", "the prefix of the keys")
	keys    = flag.Int("keys", 1, "distinct keys")
	rate    = flag.Int("rate", 1, "hits a second")
	hits    = flag.Int("hits", 0, "hits in total")
)

// One round trip for each hit.
var fixedWindow = redis.NewScript(`
local total = redis.call("INCR", KEYS[1])
if total == 1 then redis.call("PEXPIRE", KEYS[1], ARGV[1]) end
return total`)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	flag.Parse()
	ctx := context.Background()
	if *system == "Redis" {
		client := redis.NewClient(&redis.Options{Addr: *address})
		sendHits(func(key string) bool {
			return must(fixedWindow.Run(ctx, client, []string{*prefix + key}, window.Milliseconds()).Int()) <= limit
		})
		return
	}
	client := must(gossip.New(gossip.Config{Addresses: []string{*address}}))
	defer client.Close()
	limiter := must(client.NewLimiter(gossip.Limit{Prefix: *prefix, Hits: limit, Window: window, OnOutage: gossip.RejectAll}))
	sendHits(func(key string) bool { return must(limiter.Hit(ctx, key)).Allowed })
}

func sendHits(hit func(key string) bool) {
	start := time.Now()
	var group sync.WaitGroup
	for first := range callers {
		group.Go(func() {
			for number := first; number < *hits; number += callers {
				due := time.Duration(number) * time.Second / time.Duration(*rate)
				time.Sleep(due.Truncate(tick) - time.Since(start))
				if !hit(strconv.Itoa(rand.N(*keys))) {
					log.Fatal("a hit was rejected")
				}
			}
		})
	}
	group.Wait()
}
