package gossip_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

const year = 366 * 24 * time.Hour // a window that does not end during a test

func limitOf(hits int64) gossip.Limit {
	return gossip.Limit{Prefix: "api/", Hits: hits, Window: year, Timeout: waitTimeout}
}

func admitted(t *testing.T, limiter *gossip.Limiter, key string, hits int) (count int64) {
	for range hits {
		if must(limiter.Hit(t.Context(), key)).Allowed {
			count++
		}
	}
	return count
}

func counted(t *testing.T, client *gossip.Client) (total int64) {
	request := &gossipv1.CounterServiceListWindowRequest{Prefix: "api/", Window: durationpb.New(year)}
	for {
		page := must(client.Counter.ListWindow(bounded(t), request))
		for _, counter := range page.Counters {
			total += counter.GetValue()
		}
		if request.PageToken = page.NextPageToken; request.PageToken == "" {
			return total
		}
	}
}

func TestLimitIsExactAtOneNodeUntilItIsReset(t *testing.T) {
	t.Parallel()
	_, client := startCluster(t, 1)
	for _, sliding := range []bool{false, true} {
		limit := limitOf(1000)
		limit.Sliding = sliding
		limiters := []*gossip.Limiter{must(client.NewLimiter(limit)), must(client.NewLimiter(limit)), must(client.NewLimiter(limit))}
		key := fmt.Sprint(sliding)
		var total atomic.Int64
		var callers sync.WaitGroup
		for i := range 9 {
			callers.Go(func() { total.Add(admitted(t, limiters[i%3], key, 500)) })
		}
		callers.Wait()
		if total.Load() != 1000 {
			t.Errorf("sliding=%v: admitted %d, want 1000", sliding, total.Load())
		}
		must(client.Counter.ResetWindow(bounded(t), &gossipv1.CounterServiceResetWindowRequest{Key: "api/" + key, Window: durationpb.New(year)}))
		eventually(t, func() bool { return admitted(t, limiters[0], key, 5) == 5 })
	}
}

func TestBusyLimiterNeedsNoCallAndCloseReportsEveryHit(t *testing.T) {
	t.Parallel()
	nodes, client := startCluster(t, 1)
	limiter := must(client.NewLimiter(limitOf(1_000_000)))
	noCalls, cancel := context.WithCancel(t.Context())
	cancel()
	eventually(t, func() bool { _, err := limiter.Hit(noCalls, "first"); return err == nil })
	for i := range 25_000 { // more keys than fit in one report
		admitted(t, limiter, fmt.Sprint(i), 2)
	}
	for _, key := range []string{"\xff", strings.Repeat("x", 600)} {
		if _, err := limiter.Hit(t.Context(), key); err == nil {
			t.Errorf("the key %q was accepted", key)
		}
	}
	client.Close()
	if total := counted(t, connect(t, nodes[0].Address)); total != 50_001 {
		t.Errorf("counted %d, want 50001", total)
	}
	if _, err := limiter.Hit(t.Context(), "late"); !errors.Is(err, gossip.ErrClosed) {
		t.Error("a hit after Close:", err)
	}
}

func TestEachWindowHasItsOwnLimit(t *testing.T) {
	t.Parallel()
	_, client := startCluster(t, 1)
	limit := limitOf(50)
	limit.Window = 500 * time.Millisecond
	limiter := must(client.NewLimiter(limit))
	first, total := time.Now().UnixMilli()/500, int64(0)
	eventually(t, func() bool { total += admitted(t, limiter, "key", 100); return total >= 200 })
	if windows := (time.Now().UnixMilli()+10)/500 - first + 1; total > 50*windows {
		t.Errorf("admitted %d in %d windows", total, windows)
	}
}

func TestLimiterFailsOverFromAHungNode(t *testing.T) {
	t.Parallel()
	nodes, client := startCluster(t, 2)
	limiter, other := must(client.NewLimiter(limitOf(8))), connect(t, nodes[1].Address)
	admitted(t, limiter, "key", 5)
	eventually(t, func() bool { return counted(t, other) == 5 })
	nodes[0].hang()
	if count := admitted(t, limiter, "key", 5); count != 3 || counted(t, other) != 8 {
		t.Errorf("admitted %d, want 3", count)
	}
}

func TestOutagePolicyAppliesUntilANodeStarts(t *testing.T) {
	t.Parallel()
	address := "unix:" + t.TempDir() + "/socket"
	client := connect(t, address)
	var limiters []*gossip.Limiter
	for policy, want := range map[gossip.OutagePolicy]int64{gossip.LimitLocally: 3, gossip.AllowAll: 10, gossip.RejectAll: 0} {
		limiter := must(client.NewLimiter(gossip.Limit{Prefix: "api/", Hits: 3, Window: year, OnOutage: policy, Timeout: time.Second}))
		if count := admitted(t, limiter, "key", 10); count != want || limiter.Problem() == nil {
			t.Errorf("policy %d: admitted %d, want %d and a problem", policy, count, want)
		}
		limiters = append(limiters, limiter)
	}
	startNode(t, "a", "--client-listen", address, "--insecure")
	for _, limiter := range limiters {
		eventually(t, func() bool { return limiter.Problem() == nil && counted(t, client) == 3 })
	}
}

// This test is not parallel, because it measures the heap.
func TestKeyFloodInAnOutageIsBoundedAndLiftsNoLimit(t *testing.T) {
	client := connect(t, "unix:"+t.TempDir()+"/none")
	limiter := must(client.NewLimiter(gossip.Limit{Hits: 2, Window: year, Timeout: time.Millisecond}))
	admitted(t, limiter, "exhausted", 2)
	for i := range 200_000 {
		admitted(t, limiter, fmt.Sprintf("%500d", i), 1)
	}
	var memory runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&memory)
	if admitted(t, limiter, "exhausted", 1) != 0 || memory.HeapAlloc > 50<<20 {
		t.Errorf("the limit was lifted, or the heap has %d bytes", memory.HeapAlloc)
	}
}
