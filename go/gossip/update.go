package gossip

import (
	"cmp"
	"context"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc/codes"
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
// The updates of one client take turns for each key.
//
// Without WithFlags, the key keeps its flags. Without WithTTL, it keeps its expiry time. If such a key ends during the update, Update fails with the reason
// CONDITION_FAILED, because it would otherwise create a key that never expires.
//
// Update never applies a change twice. If MayHaveTakenEffect holds for its error, read the key before trying again.
func (c *Client) Update(ctx context.Context, key string, change func(*gossipv1.Entry) (*gossipv1.Value, error), options ...PutOption) (*gossipv1.KeyValueServiceApplyResponse, error) {
	queue, leaveQueue := c.updates.awaitTurn(ctx, key)
	defer leaveQueue()
	entry, err := c.getEntry(ctx, key)
	if err != nil {
		return nil, err
	}
	ttl := applyOptions(options).ttl
	for conflicts := 1; ; conflicts++ {
		start, stall := time.Now(), time.AfterFunc(maxFunctionTime, queue.dissolve)
		value, err := change(entry)
		stall.Stop()
		if err != nil {
			queue.recordFailure(time.Since(start))
			return nil, err
		}
		response, err := c.KV.Apply(ctx, &gossipv1.KeyValueServiceApplyRequest{
			Conditions:     []*gossipv1.Condition{expectEntry(key, entry)},
			Puts:           []*gossipv1.ApplyPut{{Key: key, Value: value, Ttl: ttl, Flags: cmp.Or(applyOptions(options).flags, entry.GetFlags()), KeepExpiry: true}},
			ReturnConflict: true,
		})
		if err != nil {
			return nil, err
		} else if response.Conflict == nil {
			queue.writes.Add(1)
			return response, nil
		}
		if ttl == nil && entry.GetExpireTime() != nil && response.Conflict.Entry == nil {
			return nil, newError(codes.Aborted, "CONDITION_FAILED", "%q has expired or was deleted during the update, and nothing was written; pass WithTTL to create it again", key)
		}
		entry = response.Conflict.Entry
		if conflicts%immediateAttempts == 0 && !sleep(ctx, rand.N(min(time.Duration(conflicts)*backoffPerConflict, maxConflictBackoff))) {
			return nil, withEffect(status.FromContextError(ctx.Err()).Err(), false)
		}
	}
}
