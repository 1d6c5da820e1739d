package gossip

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"iter"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

const (
	// The shares of the TTL for which a hold is valid despite clocks that drift, and after which it is renewed.
	trustedShare, renewalShare = 0.99, 1.0 / 3

	defaultLockTTL         = 15 * time.Second
	lockRetryDelay         = 100 * time.Millisecond
	minAcquisitionInterval = 250 * time.Millisecond // after an error
	longLockWait           = 5 * time.Second        // behind one hold of the same client
	maxLockCallWait        = 10 * time.Second
	maxWithdrawalWait      = time.Second // for the release after a failed Lock, because the process may be about to exit
	unlimitedWait          = 100 * 365 * 24 * time.Hour
	maxLockLimit           = 1000

	// The times after the end of a wait by which the last call has ended, and by which the caller has its error.
	lastCallMargin, withdrawalMargin = 800 * time.Millisecond, 900 * time.Millisecond
)

// LockOption is an option of Lock.
type LockOption func(*lockOptions)

type lockOptions struct {
	ttl   *durationpb.Duration
	value string
	wait  *time.Duration
	limit *int
}

// WithLockTTL sets for how long the lock outlives a crash of this process: 1 to 60 seconds. The default is 15.
func WithLockTTL(ttl time.Duration) LockOption {
	return func(o *lockOptions) { o.ttl = durationpb.New(ttl) }
}

// WithLockValue publishes a text with the hold, such as a leader's address.
func WithLockValue(value string) LockOption { return func(o *lockOptions) { o.value = value } }

// WithLockWait limits the wait for another holder, or through an outage. With 0, Lock tries once.
func WithLockWait(wait time.Duration) LockOption { return func(o *lockOptions) { o.wait = &wait } }

// WithLockLimit makes the lock a semaphore that admits this many holders, from 1 to 1,000. The smallest limit among the
// caller and the holders applies, so readers can share a lock with 1,000, and a writer has it alone with 1, the default.
func WithLockLimit(limit int) LockOption { return func(o *lockOptions) { o.limit = &limit } }

// holdKey finds a hold in its Context.
type holdKey struct {
	client *Client
	name   string
}

// Hold is a held lock, which the client renews until Release.
type Hold struct {
	client  *Client
	granted *gossipv1.Hold
	ctx     context.Context
	cancel  context.CancelCauseFunc
	ttl     time.Duration
	release func()
	mayHold bool // whether a request of Lock may have been granted

	grantedAt time.Time

	mu         sync.Mutex
	renewedAt  time.Time // the hold is valid for trustedShare of its TTL from then
	problem    error     // of the last renewal
	loss       error
	isReleased bool
}

// Lock acquires a lock. It waits for its turn, and through an outage, until ctx ends. If the lock is still taken
// after WithLockWait, the error has the reason LOCK_HELD. So it has at once if ctx comes from a hold that the call would
// wait for, because locks are not reentrant.
//
// Do the work with the hold's Context, and then call Release. The end of ctx does not release the lock, because the work
// may still be running.
func (c *Client) Lock(ctx context.Context, name string, options ...LockOption) (*Hold, error) {
	given, wait := applyOptions(options), unlimitedWait
	if given.wait != nil {
		wait = min(*given.wait, unlimitedWait)
	}
	if wait < 0 {
		return nil, newError(codes.InvalidArgument, "INVALID_ARGUMENT", "the wait is %v; give at least 0, or omit it to wait without a limit", wait)
	}
	request := &gossipv1.LockServiceLockRequest{Name: name, Holder: rand.Text(), Ttl: given.ttl, Value: given.value}
	if limit := given.limit; limit != nil {
		if *limit < 1 || *limit > maxLockLimit {
			return nil, newError(codes.InvalidArgument, "INVALID_ARGUMENT", "the limit is %d; give 1 to %d", *limit, maxLockLimit)
		}
		request.Limit = uint32(*limit)
	}
	// A context that cannot end is detached from the hold, as by context.WithoutCancel.
	if own, ok := ctx.Value(holdKey{c, name}).(*Hold); ok && wait > 0 && ctx.Done() != nil && own.Context().Err() == nil &&
		min(own.granted.Limit, request.Limit) <= 1 {
		return nil, newError(codes.Aborted, "LOCK_HELD", "the context belongs to a hold of the lock %q, which would wait for itself. "+
			"Locks are not reentrant, so pass the hold on, or release it first", name)
	}
	h, begunAt := &Hold{client: c}, time.Now()
	if err := h.acquire(ctx, request, begunAt, wait); err != nil {
		if h.mayHold && wait > 0 {
			c.withdrawLock(ctx, request, min(time.Until(begunAt.Add(wait+withdrawalMargin)), maxWithdrawalWait))
		} else if h.mayHold {
			c.withdrawLock(ctx, request, maxWithdrawalWait)
		}
		return nil, err
	}
	h.ctx, h.cancel = context.WithCancelCause(context.WithValue(ctx, holdKey{c, name}, h))
	h.grantedAt = time.Now()
	stopRenewals := startRenewals(h)
	c.lockWaiters.holds.Store(h, nil)
	h.release = sync.OnceFunc(func() {
		stopRenewals()
		c.lockWaiters.holds.Delete(h)
		c.unlock(ctx, request, h.Token())
	})
	return h, nil
}

// acquire follows the steps in lock.proto.
func (h *Hold) acquire(ctx context.Context, request *gossipv1.LockServiceLockRequest, begunAt time.Time, wait time.Duration) error {
	lastResponse := wait + lastCallMargin
	if wait == 0 {
		lastResponse = callTimeout
	}
	waiter := h.client.lockWaiters.join(request.Name)
	defer waiter.leave()
	if err := waiter.awaitTurn(ctx, wait); err != nil {
		return err
	}
	if err := waiter.awaitFirstTry(ctx, wait-time.Since(begunAt)); err != nil {
		return err
	}
	for hasWarned := false; ; {
		sentAt := time.Now()
		waitEnd, tryInterval := min(wait, sentAt.Sub(begunAt)+maxLockCallWait), waiter.beginCall()
		if tryInterval > 0 {
			waitEnd = min(wait, sentAt.Sub(begunAt))
		}
		updateTimes := func() { // a waiter that moves to another node keeps its turn only with its present age
			age := time.Since(begunAt)
			request.Age, request.Wait, request.KeepPlace = durationpb.New(age.Truncate(time.Millisecond)), nil, age < waitEnd && waitEnd < wait
			if age < waitEnd {
				request.Wait = durationpb.New((waitEnd - age).Truncate(time.Millisecond) + time.Millisecond)
			}
		}
		call, cancel := context.WithDeadline(ctx, begunAt.Add(min(waitEnd+callTimeout, lastResponse)))
		response, err := h.client.Locks.Lock(call, request, &beforeAttempt{update: updateTimes})
		cancel()
		h.mayHold = h.mayHold || err == nil || MayHaveTakenEffect(err)
		if err == nil {
			h.granted, h.ttl = response.Hold, response.Hold.GetTtl().AsDuration()
			h.renewedAt = sentAt.Add(share(response.Waited.AsDuration(), trustedShare))
			if timeLeft(h.renewedAt, h.ttl) > share(h.ttl, renewalShare) {
				return nil
			} else if time.Since(begunAt) >= lastResponse {
				return newError(codes.DeadlineExceeded, "", "the site grants the lock %q too slowly for its TTL; raise the TTL", request.Name)
			}
			continue // a slow grant is repeated, which renews it
		}
		isHeld, left := Reason(err) == "LOCK_HELD", wait-time.Since(begunAt)
		if ctx.Err() != nil || !isHeld && !isOutage(err) || left <= 0 {
			return err
		}
		if isHeld && waiter.firstTry != nil {
			waiter.endFirstTry()
			continue
		}
		if isHeld {
			h.client.warnOfOwnHold(request.Name, begunAt)
		} else if !hasWarned {
			h.client.config.Logger.Warn("gossip: still trying to acquire a lock", "name", request.Name, "error", err)
			hasWarned = true
		}
		if !sleep(ctx, min(max(tryInterval, minAcquisitionInterval)-time.Since(sentAt), left)) {
			if isHeld {
				return withEffect(status.FromContextError(ctx.Err()).Err(), h.mayHold)
			}
			return err
		}
	}
}

// warnOfOwnHold logs a long wait behind a hold of the same client, once for each hold.
func (c *Client) warnOfOwnHold(name string, waitingSince time.Time) {
	if time.Since(waitingSince) < longLockWait {
		return
	}
	isBehind := false
	for key := range c.lockWaiters.holds.Range {
		if own := key.(*Hold); own.granted.Name == name && time.Since(own.grantedAt) >= longLockWait {
			isBehind = c.lockWaiters.holds.CompareAndDelete(own, nil) || isBehind
		}
	}
	if isBehind {
		c.config.Logger.Warn("gossip: still waiting for a lock that this client holds itself; locks are not reentrant", "name", name)
	}
}

// Token returns the fencing token, which is greater than that of every earlier hold.
func (h *Hold) Token() uint64 { return h.granted.Token }

// Place returns which of a semaphore's places the hold has, from 0. The tokens of one place fence each other.
func (h *Hold) Place() int { return int(h.granted.Place) }

// InstanceHold returns the Hold of a Registration, whose instance is then listed only while this hold lasts.
func (h *Hold) InstanceHold() *gossipv1.InstanceHold {
	return &gossipv1.InstanceHold{Name: h.granted.Name, Token: h.Token()}
}

// Context ends before anyone else can acquire the lock: after a loss, whose context.Cause has the reason LOCK_LOST, and at
// Release. It also ends with the context of Lock. A process can be paused just after it has looked, so pass the hold to
// Apply, or its token to whatever else the lock protects.
func (h *Hold) Context() context.Context { return holdContext{h.ctx, h} }

// holdContext reads the clock itself, because after a pause of the process its caller may run before any timer.
type holdContext struct {
	context.Context
	hold *Hold
}

func (c holdContext) Done() <-chan struct{} { c.hold.check(); return c.Context.Done() }
func (c holdContext) Err() error            { c.hold.check(); return c.Context.Err() }

// Release gives the lock up. It returns an error only if the hold was lost before. If no node confirms the release, the
// client keeps trying until the TTL ends.
func (h *Hold) Release() error {
	h.check()
	h.mu.Lock()
	h.isReleased = true
	loss := h.loss
	h.mu.Unlock()
	h.cancel(nil)
	h.release()
	return loss
}

// withdrawLock releases what a failed Lock may have been granted.
func (c *Client) withdrawLock(ctx context.Context, acquired *gossipv1.LockServiceLockRequest, maxWait time.Duration) {
	waiting, stopWaiting := context.WithCancel(context.Background())
	go func() {
		defer stopWaiting()
		c.unlock(ctx, acquired, 0)
	}()
	sleep(waiting, maxWait)
}

// unlock returns after its first attempt, even if ctx has ended. It repeats a failed one for as long as the hold could last.
func (c *Client) unlock(ctx context.Context, acquired *gossipv1.LockServiceLockRequest, token uint64) {
	ttl := cmp.Or(acquired.Ttl.AsDuration(), defaultLockTTL)
	attempt := func() error {
		call, cancel := context.WithTimeout(context.WithoutCancel(ctx), min(ttl, callTimeout))
		defer cancel()
		_, err := c.Locks.Unlock(call, &gossipv1.LockServiceUnlockRequest{Name: acquired.Name, Token: token, Holder: acquired.Holder})
		return err
	}
	if err := attempt(); err != nil {
		c.config.Logger.Warn("gossip: a lock may stay held until its TTL ends", "name", acquired.Name, "error", err)
		go func() {
			for giveUpAt := time.Now().Add(ttl); err != nil && isOutage(err) && time.Now().Before(giveUpAt) && sleep(c.ctx, lockRetryDelay); {
				err = attempt()
			}
		}()
	}
}

func share(whole time.Duration, part float64) time.Duration {
	return time.Duration(part * float64(whole))
}

// timeLeft also asks the wall clock, because the monotonic one does not count a suspend. That can only shorten a hold.
func timeLeft(renewedAt time.Time, ttl time.Duration) time.Duration {
	return share(ttl, trustedShare) - max(time.Since(renewedAt), time.Since(renewedAt.Round(0)))
}

// check returns for how long the hold is certainly valid, and signals a loss. Once it has returned 0, it always does.
func (h *Hold) check() time.Duration {
	h.mu.Lock()
	if h.isReleased {
		h.mu.Unlock()
		return 0
	}
	left := timeLeft(h.renewedAt, h.ttl)
	if h.loss == nil && (left <= 0 || Reason(h.problem) == "LOCK_LOST" || h.client.ctx.Err() != nil) {
		cause := cmp.Or(context.Cause(h.client.ctx), h.problem, errors.New("this process was paused, or its renewal got no response"))
		// Callers return this error for all the work under the hold, so it must not deny that work's writes.
		h.loss = withEffect(newError(codes.Aborted, "LOCK_LOST", "the lock %q was lost: %v", h.granted.Name, cause), true)
	}
	loss := h.loss
	h.mu.Unlock()
	if loss == nil {
		return left
	}
	h.cancel(loss)
	return 0
}

func (h *Hold) recordRenewal(sentAt time.Time, err error) {
	h.mu.Lock()
	if h.problem = err; err == nil && timeLeft(h.renewedAt, h.ttl) > 0 {
		h.renewedAt = sentAt
	}
	h.mu.Unlock()
	h.check()
}

// WatchLock yields the holds of a lock, such as the leaders of a service: the present one, and then each change. Nil means
// that the lock is free. It shows what the connected node knows, and may skip a hold that ends at once. Of a semaphore it
// shows the newest hold.
//
// The sequence ends with ctx, or after an error that a retry cannot fix. It waits out any outage.
func (c *Client) WatchLock(ctx context.Context, name string) iter.Seq2[*gossipv1.Hold, error] {
	return func(yield func(*gossipv1.Hold, error) bool) {
		for token, wait := uint64(0), time.Duration(0); ; {
			found, err := c.awaitLockChange(ctx, name, token, wait)
			switch {
			case ctx.Err() != nil:
				return
			case err != nil && isOutage(err):
				sleep(ctx, lockRetryDelay)
			case err != nil:
				yield(nil, err)
				return
			case wait == 0 || found.GetToken() != token:
				if token, wait = found.GetToken(), maxLockCallWait; !yield(found, nil) {
					return
				}
			}
		}
	}
}

// awaitLockChange returns a lock's hold once it no longer has this token, or after some time.
func (c *Client) awaitLockChange(ctx context.Context, name string, token uint64, wait time.Duration) (*gossipv1.Hold, error) {
	request := &gossipv1.LockServiceGetLockRequest{Name: name, AfterToken: token}
	if wait > 0 {
		request.Wait = durationpb.New(wait)
	}
	ctx, cancel := context.WithTimeout(ctx, wait+callTimeout)
	defer cancel()
	response, err := c.Locks.GetLock(ctx, request)
	return response.GetHold(), err
}

// isOutage reports whether a later call may succeed although nobody changes the request or a setting.
func isOutage(err error) bool {
	if Reason(err) == "" {
		_, isFromGRPC := status.FromError(err)
		return isFromGRPC && !isPermanent(err)
	}
	code := status.Code(err)
	return code == codes.Unavailable || code == codes.DeadlineExceeded || code == codes.ResourceExhausted || Reason(err) == "OUTCOME_UNKNOWN"
}
