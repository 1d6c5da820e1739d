package gossip

import (
	"context"
	"sync"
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
	dissolved context.Context
	dissolve  context.CancelFunc
}

// awaitTurn blocks until the update may go ahead, for at most half of the time that ctx has left. The caller must leave.
func (u *updateQueues) awaitTurn(ctx context.Context, key string) (dissolve, leave func()) {
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(deadline)/2)
		defer cancel()
	}
	queue, hasTurn := u.joinQueue(key), false
	select {
	case queue.turn <- struct{}{}:
		hasTurn = true
	case <-queue.dissolved.Done():
	case <-ctx.Done():
	}
	return queue.dissolve, func() {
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
