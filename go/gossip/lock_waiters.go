package gossip

import (
	"container/list"
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	maxCallsPerLock = 32  // further acquisitions of one lock wait in this process, in their order
	sharedCalls     = 200 // the lines share what is left of these, so that long lines make no other one poll
	maxWaitingCalls = 400 // further acquisitions only try their locks
	triesPerSecond  = 50  // of all those together
)

// Thousands of acquisitions at once would delay the releases beyond their deadlines. So those of a busy client first try
// their locks, a few at a time. A try never waits for a holder, so the tries proceed at the site's own pace.
const (
	busyCalls, maxFirstTries = 64, 16
	minQueuedWait            = time.Second     // an acquisition with less time left makes its call at once
	maxLateTime              = 2 * time.Second // a try with less time left, and under a third of its wait, yields to a long queue
)

// lockWaiters limits the calls in which one client waits for locks. A connection carries 1,000 calls. If waiters took all of
// them, the release that they wait for could not be sent, and neither could a renewal.
type lockWaiters struct {
	mu             sync.Mutex
	lines          map[string]*list.List // of *lockWaiter
	firstTries     list.List             // of chan struct{}, which gets an item once that try may begin
	atNode, trying int
	holds          sync.Map // each granted *Hold is a key, until its release or a warning
}

// lockWaiter is an acquisition, until it calls leave.
type lockWaiter struct {
	all                         *lockWaiters
	name                        string
	place, firstTry             *list.Element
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

// awaitFirstTry returns when a busy client has room for the acquisition, or fails if that comes too late.
func (w *lockWaiter) awaitFirstTry(ctx context.Context, left time.Duration) error {
	turn, queuedAt := w.queueFirstTry(left), time.Now()
	if turn == nil {
		return nil
	}
	hasTurn := false
	select {
	case <-turn:
		hasTurn = true
	case <-time.After(left):
	case <-ctx.Done():
		return withEffect(status.FromContextError(ctx.Err()).Err(), false)
	}
	w.all.mu.Lock()
	defer w.all.mu.Unlock()
	queued := w.all.firstTries.Len()
	if isLate := left-time.Since(queuedAt) < min(left/3, maxLateTime); hasTurn && (!isLate || queued <= busyCalls) {
		return nil
	}
	return withEffect(newError(codes.ResourceExhausted, "DECISION_LIMIT",
		"%d acquisitions of this client are waiting for the site, so this one was not sent; retry shortly, or acquire fewer locks at once", queued), false)
}

func (w *lockWaiter) queueFirstTry(left time.Duration) <-chan struct{} {
	w.all.mu.Lock()
	defer w.all.mu.Unlock()
	if w.all.atNode < busyCalls && w.all.firstTries.Len() < maxFirstTries {
		w.isAtNode = true // before another goroutine looks
		w.all.atNode++
		return nil
	} else if left < minQueuedWait {
		return nil
	}
	turn := make(chan struct{}, 1)
	w.firstTry = w.all.firstTries.PushBack(turn)
	w.all.startFirstTries()
	return turn
}

func (all *lockWaiters) startFirstTries() {
	for try, room := all.firstTries.Front(), maxFirstTries; try != nil && room > 0; try, room = try.Next(), room-1 {
		notify(try.Value.(chan struct{}))
	}
}

// endFirstTry lets the next acquisition try its lock.
func (w *lockWaiter) endFirstTry() {
	if w.firstTry != nil {
		w.all.mu.Lock()
		defer w.all.mu.Unlock()
		w.all.firstTries.Remove(w.firstTry)
		w.firstTry = nil
		w.all.startFirstTries()
	}
}

// beginCall returns 0 if the next call may wait at the node, and otherwise the time between two tries.
func (w *lockWaiter) beginCall() time.Duration {
	if w.firstTry != nil {
		return minAcquisitionInterval
	}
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
	w.endFirstTry()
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
