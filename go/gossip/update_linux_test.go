package gossip_test

import (
	"context"
	"errors"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

func addOne(entry *gossipv1.Entry) (*gossipv1.Value, error) {
	count := 0
	if entry != nil {
		count = must(strconv.Atoi(entry.Value.GetText()))
	}
	return &gossipv1.Value{Kind: &gossipv1.Value_Text{Text: strconv.Itoa(count + 1)}}, nil
}

func TestUpdatesAtTwoNodesLoseNothing(t *testing.T) {
	t.Parallel()
	first := startNode(t, "n0", "--initial-voters", "n0,n1")
	second := startNode(t, "n1", "--initial-voters", "n0,n1", "--join", first.Peer)
	clients := []*gossip.Client{connect(t, first.Address), connect(t, second.Address)}
	var writers sync.WaitGroup
	for _, client := range clients {
		writers.Go(func() {
			for range 20 {
				if _, err := client.Update(bounded(t), "stock", addOne); err != nil {
					t.Error(err)
				}
			}
		})
	}
	writers.Wait()
	last := must(clients[0].Update(bounded(t), "stock", addOne))
	copies := must(clients[0].Cluster.WaitForCopies(bounded(t), &gossipv1.ClusterServiceWaitForCopiesRequest{Session: last.Session}))
	if len(copies.Copies) != 1 {
		t.Fatal(copies)
	}
	if got := must(clients[1].KV.Get(bounded(t), &gossipv1.KeyValueServiceGetRequest{Key: "stock"})).Entry.Value.GetText(); got != "41" {
		t.Fatalf("41 updates gave %s", got)
	}
}

func TestUpdateWritesNothingIfItsFunctionFails(t *testing.T) {
	t.Parallel()
	client := connect(t, startNode(t, "n0").Address)
	soldOut := errors.New("sold out")
	_, err := client.Update(bounded(t), "stock", func(*gossipv1.Entry) (*gossipv1.Value, error) { return nil, soldOut })
	if !errors.Is(err, soldOut) {
		t.Fatal(err)
	}
	if _, err := client.KV.Get(bounded(t), &gossipv1.KeyValueServiceGetRequest{Key: "stock"}); gossip.Reason(err) != "KEY_NOT_FOUND" {
		t.Fatal(err)
	}
}

func TestUpdatesWhoseSlowFunctionsFailDoNotTimeOutBehindEachOther(t *testing.T) {
	t.Parallel()
	client := connect(t, startNode(t, "n0").Address)
	put(t, client, "stock")
	ctx, cancel := context.WithTimeout(bounded(t), 20*time.Second)
	defer cancel()
	soldOut, results := errors.New("sold out"), make(chan error, 50)
	for range cap(results) {
		go func() {
			_, err := client.Update(ctx, "stock", func(*gossipv1.Entry) (*gossipv1.Value, error) {
				time.Sleep(500 * time.Millisecond)
				return nil, soldOut
			})
			results <- err
		}()
	}
	for range cap(results) {
		if err := <-results; !errors.Is(err, soldOut) {
			t.Fatal(err)
		}
	}
}

func TestUpdatesKeepTheirTurnsWhileThoseAheadSucceed(t *testing.T) {
	t.Parallel()
	client := connect(t, startNode(t, "n0").Address)
	ctx, cancel := context.WithTimeout(bounded(t), 20*time.Second)
	defer cancel()
	var attempts atomic.Int64
	var writers sync.WaitGroup
	for range 40 {
		writers.Go(func() {
			_, _ = client.Update(ctx, "stock", func(entry *gossipv1.Entry) (*gossipv1.Value, error) { // the last may time out
				attempts.Add(1)
				time.Sleep(400 * time.Millisecond)
				return addOne(entry)
			})
		})
	}
	if writers.Wait(); attempts.Load() < 30 || attempts.Load() > 80 {
		t.Fatalf("40 updates made %d attempts", attempts.Load())
	}
}

func TestUpdatesWithoutADeadlineDoNotTimeOutOneAfterTheOther(t *testing.T) {
	t.Parallel()
	var pending atomic.Int64
	hangWrites := func(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		if method == gossipv1.KeyValueService_Apply_FullMethodName {
			pending.Add(1)
			<-ctx.Done()
			pending.Add(-1)
		}
		return invoke(ctx, method, request, response, conn, options...)
	}
	client := must(gossip.New(gossip.Config{Addresses: []string{startNode(t, "n0").Address}, Interceptors: []grpc.UnaryClientInterceptor{hangWrites}}))
	defer client.Close()
	for range 3 {
		go func() { _, _ = client.Update(t.Context(), "stock", addOne) }()
	}
	eventually(t, func() bool { return pending.Load() > 1 })
}

func TestSlowFunctionsThatDeclineToWriteRunConcurrently(t *testing.T) {
	t.Parallel()
	client := connect(t, startNode(t, "n0").Address)
	put(t, client, "stock")
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	var running, overlaps atomic.Int64
	var updates sync.WaitGroup
	for range 10 {
		updates.Go(func() {
			_, _ = client.Update(ctx, "stock", func(*gossipv1.Entry) (*gossipv1.Value, error) {
				overlaps.Add(running.Add(1) - 1)
				defer running.Add(-1)
				time.Sleep(300 * time.Millisecond)
				return nil, errors.New("sold out")
			})
		})
	}
	if updates.Wait(); overlaps.Load() == 0 {
		t.Fatal("each function has waited for the previous one")
	}
}
