package gossip

import (
	"container/list"
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/status"
)

const (
	maxCallsPerLock = 32  // further acquisitions of one lock wait in this process, in their order
	sharedCalls     = 200 // the lines share what is left of these, so that long lines make no other one poll
	maxWaitingCalls = 400 // further acquisitions only try their locks
	triesPerSecond  = 50  // of all those together
)

// lockWaiters limits the calls in which one client waits for locks. A connection carries 1,000 calls. If waiters took all of
// them, the release that they wait for could not be sent, and neither could a renewal.
type lockWaiters struct {
	mu             sync.Mutex
	lines          map[string]*list.List // of *lockWaiter
	atNode, trying int
}

// lockWaiter is an acquisition, until it calls leave.
type lockWaiter struct {
	all                         *lockWaiters
	name                        string
	place                       *list.Element
	turn                        chan struct{} // closed once the acquisition may make calls
	hasTurn, isAtNode, isTrying bool
}

func (all *lockWaiters) join(name string) *lockWaiter {
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.lines == nil {
		all.lines = map[string]*list.List{}
	}
	if all.lines[name] == nil {
		all.lines[name] = list.New()
	}
	w := &lockWaiter{all: all, name: name, turn: make(chan struct{})}
	w.place = all.lines[name].PushBack(w)
	all.giveTurns(all.lines[name])
	return w
}

func (all *lockWaiters) giveTurns(line *list.List) {
	turns := min(max((sharedCalls-all.atNode)/len(all.lines), 1), maxCallsPerLock)
	for place := line.Front(); place != nil && turns > 0; place, turns = place.Next(), turns-1 {
		if w := place.Value.(*lockWaiter); !w.hasTurn {
			w.hasTurn = true
			close(w.turn)
		}
	}
}

// awaitTurn returns when the acquisition may make calls, or when its wait is over and it makes the last one.
func (w *lockWaiter) awaitTurn(ctx context.Context, wait time.Duration) error {
	select {
	case <-w.turn:
	case <-time.After(wait):
	case <-ctx.Done():
		return withEffect(status.FromContextError(ctx.Err()).Err(), false)
	}
	return nil
}

// beginCall returns 0 if the next call may wait at the node, and otherwise the time between two tries.
func (w *lockWaiter) beginCall() time.Duration {
	w.all.mu.Lock()
	defer w.all.mu.Unlock()
	w.uncount()
	if w.all.atNode < maxWaitingCalls {
		w.isAtNode = true
		w.all.atNode++
		return 0
	}
	w.isTrying = true
	w.all.trying++
	return time.Duration(w.all.trying) * time.Second / triesPerSecond
}

func (w *lockWaiter) uncount() {
	if w.isAtNode {
		w.all.atNode--
	} else if w.isTrying {
		w.all.trying--
	}
	w.isAtNode, w.isTrying = false, false
}

func (w *lockWaiter) leave() {
	w.all.mu.Lock()
	defer w.all.mu.Unlock()
	w.uncount()
	line := w.all.lines[w.name]
	line.Remove(w.place)
	w.all.giveTurns(line)
	if line.Len() == 0 {
		delete(w.all.lines, w.name)
	}
}
