//go:build linux

// The worker in Go. ../../lock_bank.py describes it.
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"strconv"
	"strings"
	"syscall"
	"time"
	"unsafe"

	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

// now reads CLOCK_MONOTONIC, whose value package time hides.
func now() int64 {
	var reading syscall.Timespec
	syscall.Syscall(syscall.SYS_CLOCK_GETTIME, 1, uintptr(unsafe.Pointer(&reading)), 0)
	return reading.Nano()
}

func isHeld(name string, hold *gossip.Hold) bool {
	at := now()
	if hold.Context().Err() != nil {
		return false
	}
	fmt.Println("held", name, hold.Place(), hold.Token(), at)
	return true
}

func transfer(ctx context.Context, client *gossip.Client, hold *gossip.Hold, number int) error {
	order, amount := rand.Perm(4), 1+rand.N(50)
	keys := []string{fmt.Sprint("accounts/", order[0]), fmt.Sprint("accounts/", order[1])}
	askedAt := now()
	entries, err := client.GetMany(ctx, keys, gossip.Linearizable())
	if err != nil {
		return err
	}
	words, put := []any{"transfer", askedAt, now()}, map[string]string{}
	for i, change := range []int{-amount, amount} {
		old := cmp.Or(entries[keys[i]].GetValue().GetText(), "100:")
		balance, _ := strconv.Atoi(strings.Split(old, ":")[0])
		put[keys[i]] = fmt.Sprintf("%d:%d.%d", balance+change, hold.Token(), number)
		words = append(words, keys[i], old, put[keys[i]])
	}
	fmt.Println(words...)
	time.Sleep(30 * time.Millisecond)
	_, err = client.Apply(ctx, gossip.Transaction{Hold: hold, Put: put})
	outcome := "ok"
	if gossip.MayHaveTakenEffect(err) {
		outcome = "unknown"
	} else if err != nil {
		outcome = cmp.Or(gossip.Reason(err), "rejected")
	}
	fmt.Println("outcome", now(), outcome)
	return err
}

func work(ctx context.Context, client *gossip.Client) error {
	hold, err := client.Lock(ctx, "bank", gossip.WithLockTTL(3*time.Second))
	if err != nil {
		return err
	}
	for number := 0; err == nil && isHeld("bank", hold) && number < 5; number++ {
		err = transfer(ctx, client, hold, number)
	}
	return cmp.Or(err, hold.Release())
}

func workAsTeller(ctx context.Context, client *gossip.Client) error {
	place, err := client.Lock(ctx, "tellers", gossip.WithLockTTL(3*time.Second), gossip.WithLockLimit(2))
	if err != nil {
		return err
	}
	isHeld("tellers", place)
	err = work(ctx, client)
	isHeld("tellers", place)
	return cmp.Or(err, place.Release())
}

func main() {
	client, err := gossip.Connect()
	if err != nil {
		log.Fatal(err)
	}
	for ; ; time.Sleep(300 * time.Millisecond) {
		if err := workAsTeller(context.Background(), client); err != nil {
			log.Println(err)
		}
	}
}
