package gossip

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// maxFunctionTime is for how long an update's function may hold up the queue.
const maxFunctionTime = time.Second

// updateQueues lets the updates of one client take turns for each key, so that they do not conflict with each other.
//
// A queue only saves attempts: the write's condition keeps an update correct. So all queued updates go ahead when a
// function takes long, because it may be waiting for one of them.
type updateQueues struct {
	mu    sync.Mutex
	byKey map[string]*updateQueue
}

type updateQueue struct {
	turn      chan struct{}
	members   int
	writes    atomic.Int64
	wasted    atomic.Int64 // nanoseconds in functions that have failed
	dissolved context.Context
	dissolve  context.CancelFunc
}

// recordFailure adds up the time of failed functions. They cause no conflict, so waiting for them saves nothing.
func (q *updateQueue) recordFailure(spent time.Duration) {
	if q.wasted.Add(int64(spent)) >= int64(maxFunctionTime) {
		q.dissolve()
	}
}

// takeTurn gives up if half of the remaining time passes without a write. While the updates ahead succeed, another one would
// only conflict with them.
func (q *updateQueue) takeTurn(ctx context.Context) bool {
	for {
		writes, remaining := q.writes.Load(), callTimeout
		if deadline, ok := ctx.Deadline(); ok {
			remaining = time.Until(deadline)
		}
		select {
		case q.turn <- struct{}{}:
			return true
		case <-time.After(remaining / 2):
			if q.writes.Load() != writes {
				continue
			}
		case <-q.dissolved.Done():
		case <-ctx.Done():
		}
		return false
	}
}

// awaitTurn blocks until the update may go ahead. The caller must leave.
func (u *updateQueues) awaitTurn(ctx context.Context, key string) (queue *updateQueue, leave func()) {
	queue = u.joinQueue(key)
	hasTurn := queue.takeTurn(ctx)
	return queue, func() {
		if hasTurn {
			<-queue.turn
		}
		u.mu.Lock()
		defer u.mu.Unlock()
		if queue.members--; queue.members == 0 && u.byKey[key] == queue {
			delete(u.byKey, key)
		}
	}
}

func (u *updateQueues) joinQueue(key string) *updateQueue {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.byKey == nil {
		u.byKey = map[string]*updateQueue{}
	}
	queue := u.byKey[key]
	if queue == nil || queue.dissolved.Err() != nil {
		queue = &updateQueue{turn: make(chan struct{}, 1)}
		queue.dissolved, queue.dissolve = context.WithCancel(context.Background())
		u.byKey[key] = queue
	}
	queue.members++
	return queue
}
