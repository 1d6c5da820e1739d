package gossip

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/status"
)

const (
	maxCallsPerLock = 32  // further acquisitions of one lock wait in this process, in their order
	maxWaitingCalls = 400 // further acquisitions only try their locks
	triesPerSecond  = 50  // of all those together
)

// lockWaiters limits the calls in which one client waits for locks. A connection carries 1,000 calls. If waiters took all of
// them, the release that they wait for could not be sent, and neither could a renewal.
type lockWaiters struct {
	mu             sync.Mutex
	lines          map[string]*lockLine
	atNode, trying int
}

type lockLine struct {
	callers chan struct{}
	size    int
}

// lockWaiter is an acquisition, until it calls leave.
type lockWaiter struct {
	all                          *lockWaiters
	name                         string
	line                         *lockLine
	isCaller, isAtNode, isTrying bool
}

func (all *lockWaiters) join(name string) *lockWaiter {
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.lines == nil {
		all.lines = map[string]*lockLine{}
	}
	if all.lines[name] == nil {
		all.lines[name] = &lockLine{callers: make(chan struct{}, maxCallsPerLock)}
	}
	all.lines[name].size++
	return &lockWaiter{all: all, name: name, line: all.lines[name]}
}

// awaitTurn returns when the acquisition may make calls, or when its wait is over and it makes the last one.
func (w *lockWaiter) awaitTurn(ctx context.Context, wait time.Duration) error {
	select {
	case w.line.callers <- struct{}{}:
		w.isCaller = true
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
	if w.isCaller {
		<-w.line.callers
	}
	w.all.mu.Lock()
	defer w.all.mu.Unlock()
	w.uncount()
	if w.line.size--; w.line.size == 0 {
		delete(w.all.lines, w.name)
	}
}
