package gossip

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

const (
	renewalsPerCall   = 5000 // so that the longest names fit into a message
	minRenewalTimeout = 50 * time.Millisecond
	maxHoldSleep      = 250 * time.Millisecond // timers stall while the machine is suspended
)

type renewalKey struct {
	client *Client
	ttl    time.Duration
}

// renewalGroup renews all holds that one client has with one TTL together, and signals their losses.
type renewalGroup struct {
	renewalKey
	holds      map[*Hold]struct{}
	oldest     time.Time // no hold has an earlier renewal
	isRenewing bool
}

var (
	renewalMutex  sync.Mutex // guards all groups, and is taken before the mutex of a hold
	renewalGroups = map[renewalKey]*renewalGroup{}
)

// startRenewals renews a new hold until it ends, or until the returned function is called.
func startRenewals(h *Hold) (stop func()) {
	renewalMutex.Lock()
	defer renewalMutex.Unlock()
	key := renewalKey{h.client, h.ttl}
	g := renewalGroups[key]
	if g == nil {
		g = &renewalGroup{renewalKey: key, holds: map[*Hold]struct{}{}, oldest: h.renewedAt}
		renewalGroups[key] = g
		go g.run()
	}
	g.add(h)
	return func() {
		renewalMutex.Lock()
		defer renewalMutex.Unlock()
		delete(g.holds, h)
	}
}

func (g *renewalGroup) add(h *Hold) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if g.holds[h] = struct{}{}; h.renewedAt.Before(g.oldest) {
		g.oldest = h.renewedAt
	}
}

func (g *renewalGroup) run() {
	for pause, hasHolds := g.step(); hasHolds; pause, hasHolds = g.step() {
		sleep(g.client.ctx, min(pause, maxHoldSleep, g.ttl/10)) // a new hold may be due earlier
	}
}

// step does what is due, and returns the time until the next step.
func (g *renewalGroup) step() (pause time.Duration, hasHolds bool) {
	renewalMutex.Lock()
	defer renewalMutex.Unlock()
	if timeLeft(g.oldest, g.ttl) <= 0 || g.client.ctx.Err() != nil {
		g.dropEnded()
	}
	if len(g.holds) == 0 {
		delete(renewalGroups, g.renewalKey)
		return 0, false
	}
	left := timeLeft(g.oldest, g.ttl)
	if pause = left - share(g.ttl, trustedShare-renewalShare); pause > 0 {
		return pause, true
	}
	if !g.isRenewing {
		g.isRenewing = true
		go g.renewDue(slices.Collect(maps.Keys(g.holds)))
	}
	return left, true
}

// dropEnded signals the losses, and finds the oldest of the other holds.
func (g *renewalGroup) dropEnded() {
	g.oldest = time.Now()
	for h := range g.holds {
		if h.check() > 0 {
			g.add(h)
		} else {
			delete(g.holds, h)
		}
	}
}

// renewDue leaves out the holds that were just renewed, so that one that keeps failing cannot multiply the calls for all.
func (g *renewalGroup) renewDue(holds []*Hold) {
	due := slices.DeleteFunc(holds, func(h *Hold) bool {
		left := h.check()
		return left <= 0 || left > share(g.ttl, trustedShare-renewalShare/2)
	})
	var calls sync.WaitGroup
	for part := range slices.Chunk(due, renewalsPerCall) {
		calls.Go(func() { g.renew(part) })
	}
	calls.Wait()
	renewalMutex.Lock()
	defer renewalMutex.Unlock()
	g.dropEnded()
	g.isRenewing = false
}

// renew renews some holds in one call. Each one that this has not settled then gets a call of its own.
func (g *renewalGroup) renew(holds []*Hold) {
	request, left := &gossipv1.LockServiceLockRequest{Name: holds[0].granted.Name, Token: holds[0].Token()}, holds[0].check()
	for _, h := range holds[1:] {
		request.MoreNames, request.MoreTokens = append(request.MoreNames, h.granted.Name), append(request.MoreTokens, h.Token())
		if own := h.check(); own > 0 {
			left = min(left, own)
		}
	}
	sentAt := time.Now()
	call, cancel := context.WithTimeout(g.client.ctx, max(min(left/2, callTimeout), minRenewalTimeout))
	response, err := g.client.Locks.Lock(call, request)
	cancel()
	failed := map[uint64]bool{}
	for _, token := range response.GetRenewals().GetFailedTokens() {
		failed[token] = true
	}
	isOutage := err != nil && isOutage(err) // any other error may concern only one hold
	var calls sync.WaitGroup
	for index, h := range holds {
		isRenewed := err == nil && !failed[h.Token()] && (response.Renewals != nil || index == 0)
		if isRenewed || isOutage || len(holds) == 1 {
			h.recordRenewal(sentAt, err)
		} else if h.check() > 0 {
			calls.Go(func() { g.renew([]*Hold{h}) })
		}
	}
	calls.Wait()
}
