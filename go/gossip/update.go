package gossip

import (
	"context"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc/status"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

const (
	// The first attempt after a backoff usually fails, because its entry has become stale.
	immediateAttempts  = 3
	backoffPerConflict = 3 * time.Millisecond
	maxConflictBackoff = 250 * time.Millisecond
)

// Update changes a key with a function of its entry, which is nil if the key has no value. If another client changes the
// key in between, the function is called again, until ctx ends. An error of the function ends the update unwritten.
// The key keeps its expiry time. The updates of one client take turns for each key.
//
// The conditional writers of one site do not overwrite each other. This is no lock: between sites, during a partition,
// when the deciding member crashes, and against Put, two writes can succeed, and the later one wins.
//
// Update never applies a change twice. If MayHaveTakenEffect holds for its error, read the key before trying again.
func (c *Client) Update(ctx context.Context, key string, change func(*gossipv1.Entry) (*gossipv1.Value, error)) (*gossipv1.KeyValueServiceApplyResponse, error) {
	queue, leaveQueue := c.updates.awaitTurn(ctx, key)
	defer leaveQueue()
	read, err := c.KV.Get(ctx, &gossipv1.KeyValueServiceGetRequest{Key: key})
	if err != nil && Reason(err) != "KEY_NOT_FOUND" {
		return nil, err
	}
	entry := read.GetEntry()
	for conflicts := 1; ; conflicts++ {
		start, stall := time.Now(), time.AfterFunc(maxFunctionTime, queue.dissolve)
		value, err := change(entry)
		stall.Stop()
		if err != nil {
			queue.recordFailure(time.Since(start))
			return nil, err
		}
		condition := &gossipv1.Condition{Key: key, Expected: &gossipv1.Condition_Absent{Absent: true}}
		if entry != nil {
			condition.Expected = &gossipv1.Condition_Dot{Dot: entry.Dot}
		}
		response, err := c.KV.Apply(ctx, &gossipv1.KeyValueServiceApplyRequest{
			Conditions:     []*gossipv1.Condition{condition},
			Puts:           []*gossipv1.ApplyPut{{Key: key, Value: value, KeepExpiry: true}},
			ReturnConflict: true,
		})
		if err != nil {
			return nil, err
		} else if response.Conflict == nil {
			queue.writes.Add(1)
			return response, nil
		}
		entry = response.Conflict.Entry
		if conflicts%immediateAttempts == 0 && !sleep(ctx, rand.N(min(time.Duration(conflicts)*backoffPerConflict, maxConflictBackoff))) {
			return nil, withEffect(status.FromContextError(ctx.Err()).Err(), false)
		}
	}
}
