package gossip

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/grpc/status"
)

const (
	queueLimit = "QUEUE_LIMIT"

	freeRefusals                 = 3 // consecutive UNAUTHENTICATED errors before calls are held back
	minProbeDelay, maxProbeDelay = 50 * time.Millisecond, 500 * time.Millisecond
	throttlePollInterval         = 250 * time.Millisecond
)

// throttle holds back a client's calls after a rejection, even if the application retries immediately.
// gossip_grpc/client/transport/throttle.py has the same rules.
type throttle struct {
	mu          sync.Mutex
	overload    error
	pausedUntil time.Time
	refusal     error
	refusals    int // consecutive
	probeAt     time.Time
}

// pause holds back all calls for the delay that a node has given with QUEUE_LIMIT.
func (t *throttle) pause(err error) {
	delay, _ := retryDelay(err)
	t.mu.Lock()
	defer t.mu.Unlock()
	if now := time.Now(); now.After(t.pausedUntil) {
		t.overload, t.pausedUntil = err, now.Add(delay+rand.N(max(delay/2, 1)))
	}
}

func (t *throttle) recordResult(err error) {
	reason := Reason(err)
	t.mu.Lock()
	defer t.mu.Unlock()
	if reason == "UNAUTHENTICATED" {
		t.refusal = err
		t.refusals++
	} else if err == nil || reason != "" {
		t.refusals = 0
	}
}

// admit waits until a call may be sent. While the node rejects the credentials, only one call at a time is sent, and the
// others fail with its error; needsProbe is false for callers that have a backoff of their own.
func (t *throttle) admit(ctx context.Context, needsProbe bool) error {
	for seen := -1; ; {
		wait, cause := t.checkTurn(needsProbe, &seen)
		if wait <= 0 {
			return cause
		}
		if !sleep(ctx, wait) {
			if errors.Is(ctx.Err(), context.Canceled) {
				return status.FromContextError(ctx.Err()).Err()
			}
			return cause
		}
	}
}

// checkTurn returns how long to wait and why. Without a wait, an error fails the call.
func (t *throttle) checkTurn(needsProbe bool, seen *int) (time.Duration, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	switch now := time.Now(); {
	case now.Before(t.pausedUntil):
		return t.pausedUntil.Sub(now), t.overload
	case !needsProbe || t.refusals < freeRefusals:
		return 0, nil
	case !now.Before(t.probeAt):
		t.probeAt = now.Add(min(minProbeDelay<<min(t.refusals-freeRefusals, 10), maxProbeDelay))
		return 0, nil
	case *seen >= 0 && t.refusals > *seen:
		return 0, t.refusal
	default:
		*seen = t.refusals
		return min(t.probeAt.Sub(now), throttlePollInterval), t.refusal
	}
}
