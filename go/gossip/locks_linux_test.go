package gossip_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

func TestAContextEndsTheWorkButOnlyReleaseFreesTheLock(t *testing.T) {
	t.Parallel()
	_, client := startCluster(t, 1)
	ctx, cancel := context.WithCancel(bounded(t))
	hold := must(client.Lock(ctx, "job", gossip.WithLockTTL(3*time.Second)))
	time.AfterFunc(100*time.Millisecond, cancel)
	if _, err := client.Lock(ctx, "job"); status.Code(err) != codes.Canceled {
		t.Error("the waiter:", err)
	}
	<-hold.Context().Done()
	if _, err := client.Lock(bounded(t), "job", gossip.WithLockWait(4*time.Second)); gossip.Reason(err) != "LOCK_HELD" {
		t.Error("the hold was not renewed:", err)
	}
	must(0, hold.Release())
	must(0, hold.Release())

	next := must(client.Lock(bounded(t), "job", gossip.WithLockWait(0)))
	written := must(client.Apply(next.Context(), gossip.Transaction{Hold: next, PutBytes: map[string][]byte{"bytes": {0xff}}}))
	if value, _, _ := client.Get(bounded(t), "bytes", gossip.Linearizable()); value != "\xff" || written["bytes"].Dot == nil {
		t.Error(value, written)
	}
	client.Close()
	if cause := context.Cause(next.Context()); gossip.Reason(cause) != "LOCK_LOST" || next.Release() != cause {
		t.Error("after Close:", cause)
	}
	if !gossip.MayHaveTakenEffect(next.Release()) {
		t.Error("the loss denies the write that was made under the hold")
	}
}

func TestNoLockWaitsForItsOwnClientWithoutAMessage(t *testing.T) {
	t.Parallel()
	nodes, _ := startCluster(t, 1)
	client, hasLogged := connectWithLog(t, gossip.Config{Addresses: []string{nodes[0].Address}})
	hold := must(client.Lock(bounded(t), "job", gossip.WithLockLimit(2)))
	if err := must(client.Lock(bounded(t), "job", gossip.WithLockLimit(2))).Release(); err != nil {
		t.Fatal(err)
	}
	if _, err := client.Lock(hold.Context(), "job"); gossip.Reason(err) != "LOCK_HELD" {
		t.Fatalf("a lock under its own hold gives %v", err)
	}
	acquired := make(chan error)
	go func() { acquired <- must(client.Lock(context.WithoutCancel(hold.Context()), "job")).Release() }()
	eventually(t, func() bool { return hasLogged("this client holds itself") })
	if err := errors.Join(hold.Release(), <-acquired); err != nil {
		t.Fatal(err)
	}
}
