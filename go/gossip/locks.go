package gossip

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"iter"
	"strconv"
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

	defaultLockTTL    = 15 * time.Second
	lockRetryDelay    = 100 * time.Millisecond
	minRenewalTimeout = 50 * time.Millisecond
	maxLockPoll       = 10 * time.Second
	maxHoldSleep      = 250 * time.Millisecond // timers stand still while the machine is suspended
	maxWithdrawalWait = time.Second            // for the release after a failed Lock, because the process may be about to exit
	unlimitedWait     = 100 * 365 * 24 * time.Hour
)

// LockOption is an option of Lock.
type LockOption func(*lockOptions)

type lockOptions struct {
	ttl   *durationpb.Duration
	value string
	wait  *time.Duration
}

// WithLockTTL sets for how long the lock outlives a crash of this process: 1 to 60 seconds. The default is 15.
func WithLockTTL(ttl time.Duration) LockOption {
	return func(o *lockOptions) { o.ttl = durationpb.New(ttl) }
}

// WithLockValue publishes a text with the hold, such as a leader's address.
func WithLockValue(value string) LockOption { return func(o *lockOptions) { o.value = value } }

// WithLockWait limits the wait for another holder, or through an outage. With 0, Lock tries once.
func WithLockWait(wait time.Duration) LockOption { return func(o *lockOptions) { o.wait = &wait } }

// Hold is a held lock, which the client renews until Release.
type Hold struct {
	client  *Client
	granted *gossipv1.Hold
	ctx     context.Context
	cancel  context.CancelCauseFunc
	renewal context.Context // ends with the hold, and not with the caller's context
	stop    context.CancelFunc
	release func()
	mayHold bool // whether a request of Lock may have been granted

	mu         sync.Mutex
	sentAt     time.Time // of the last request that has succeeded
	problem    error     // of the last renewal
	loss       error
	isReleased bool
}

// Lock acquires a lock. It waits for another holder, and through an outage, until ctx ends. If the lock is still taken
// after WithLockWait, the error has the reason LOCK_HELD.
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
	h := &Hold{client: c}
	if err := h.acquire(ctx, request, time.Now().Add(wait)); err != nil {
		if h.mayHold {
			c.withdrawLock(ctx, request)
		}
		return nil, err
	}
	h.ctx, h.cancel = context.WithCancelCause(ctx)
	h.renewal, h.stop = context.WithCancel(context.WithoutCancel(ctx))
	h.release = sync.OnceFunc(func() { c.unlock(ctx, request, h.Token()) })
	go h.renew()
	go h.awaitLoss()
	return h, nil
}

func (h *Hold) acquire(ctx context.Context, request *gossipv1.LockServiceLockRequest, giveUpAt time.Time) error {
	for hasWarned, wasHeld := false, false; ; {
		sentAt := time.Now()
		call, cancel := context.WithTimeout(ctx, callTimeout)
		response, err := h.client.Locks.Lock(call, request)
		cancel()
		h.mayHold = h.mayHold || err == nil || MayHaveTakenEffect(err)
		if err == nil {
			if h.granted, h.sentAt = response.Hold, sentAt; h.timeLeft() > h.share(renewalShare) {
				return nil
			} else if time.Since(giveUpAt) >= callTimeout {
				return newError(codes.DeadlineExceeded, "", "the site grants the lock %q too slowly for its TTL; raise the TTL", request.Name)
			}
			continue // a slow grant is repeated, which renews it
		}
		if left := time.Until(giveUpAt); Reason(err) == "LOCK_HELD" && left > 0 {
			token, _ := strconv.ParseUint(findErrorInfo(err).Metadata["token"], 10, 64)
			var seen *gossipv1.Hold
			if seen, err = h.client.awaitLockChange(ctx, request.Name, token, left); err == nil {
				if wasHeld && seen.GetToken() != token && time.Since(sentAt) < lockRetryDelay {
					sleep(ctx, lockRetryDelay) // this node and the deciding member may disagree on the end of the hold
				}
				wasHeld = true
				continue
			}
		}
		if ctx.Err() != nil || !isOutage(err) || !time.Now().Before(giveUpAt) {
			return err
		}
		if !hasWarned {
			h.client.config.Logger.Warn("gossip: still trying to acquire a lock", "name", request.Name, "error", err)
		}
		if hasWarned = true; !sleep(ctx, lockRetryDelay) {
			return err
		}
	}
}

// Token returns the fencing token, which is greater than that of every earlier hold.
func (h *Hold) Token() uint64 { return h.granted.Token }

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
	h.stop()
	h.release()
	return loss
}

// withdrawLock releases what a failed Lock may have been granted.
func (c *Client) withdrawLock(ctx context.Context, acquired *gossipv1.LockServiceLockRequest) {
	waiting, stopWaiting := context.WithCancel(context.Background())
	go func() {
		defer stopWaiting()
		c.unlock(ctx, acquired, 0)
	}()
	sleep(waiting, maxWithdrawalWait)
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

func (h *Hold) share(ofTTL float64) time.Duration {
	return time.Duration(ofTTL * float64(h.granted.Ttl.AsDuration()))
}

// timeLeft also asks the wall clock, because the monotonic one does not count a suspend. That can only shorten a hold.
func (h *Hold) timeLeft() time.Duration {
	return h.share(trustedShare) - max(time.Since(h.sentAt), time.Since(h.sentAt.Round(0)))
}

// check returns for how long the hold is certainly valid, and signals a loss. Once it has returned 0, it always does.
func (h *Hold) check() time.Duration {
	h.mu.Lock()
	if h.isReleased {
		h.mu.Unlock()
		return 0
	}
	left := h.timeLeft()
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
	h.stop()
	return 0
}

func (h *Hold) awaitLoss() {
	for left := h.check(); left > 0; left = h.check() {
		sleep(h.renewal, min(left, maxHoldSleep))
	}
}

// renew retries any error until the hold ends.
func (h *Hold) renew() {
	request := &gossipv1.LockServiceLockRequest{Name: h.granted.Name, Token: h.Token()}
	for left := h.check(); left > 0; left = h.check() {
		if pause := left - h.share(trustedShare-renewalShare); pause > 0 {
			sleep(h.renewal, min(pause, maxHoldSleep))
			continue
		}
		sentAt := time.Now()
		call, cancel := context.WithTimeout(h.renewal, max(min(left/2, callTimeout), minRenewalTimeout))
		_, err := h.client.Locks.Lock(call, request)
		cancel()
		h.mu.Lock()
		if h.problem = err; err == nil && h.timeLeft() > 0 {
			h.sentAt = sentAt
		}
		h.mu.Unlock()
		if err != nil && h.check() > 0 {
			sleep(h.renewal, lockRetryDelay)
		}
	}
}

// WatchLock yields the holds of a lock, such as the leaders of a service: the present one, and then each change. Nil means
// that the lock is free. It shows what the connected node knows, and may skip a hold that ends at once.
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
				if token, wait = found.GetToken(), maxLockPoll; !yield(found, nil) {
					return
				}
			}
		}
	}
}

// awaitLockChange returns a lock's hold once it no longer has this token, or after some time.
func (c *Client) awaitLockChange(ctx context.Context, name string, token uint64, wait time.Duration) (*gossipv1.Hold, error) {
	request := &gossipv1.LockServiceGetLockRequest{Name: name, AfterToken: token}
	if wait = min(wait, maxLockPoll); wait > 0 {
		request.Wait = durationpb.New(max(wait, time.Millisecond))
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
