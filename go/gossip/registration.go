package gossip

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

const (
	defaultRegisterWait = 2 * time.Second
	rejectedBackoff     = 10 * time.Second // enough for a node to reload its access file
)

// Registration describes an instance of a service. Service is required, and Address is behind a proxy.
// With Hold, from Hold.InstanceHold, the instance is listed only while that hold of a lock lasts.
type Registration = gossipv1.Registration

// Register registers an instance, and keeps it registered until ctx ends, the client is closed, or another client
// deregisters it. It returns when a node has accepted or rejected the instance.
//
// An outage is not an error: after Config.RegisterWait without a response, Register returns nil and keeps trying in the
// background. A rejection that arrives later is logged and retried.
//
// If the node hangs, the registration moves to another one before the cluster hides the instance. To end a drain, register
// the instance again.
func (c *Client) Register(ctx context.Context, registration *Registration) error {
	if registration == nil {
		return errors.New("gossip: the registration is nil")
	}
	request := &gossipv1.DiscoveryServiceHoldRequest{Registration: proto.CloneOf(registration), ReportSync: true}
	if registration.Holder == "" {
		request.Registration.Holder, request.IsHolderUnique = rand.Text(), true
		if registration.Draining { // as in the API, this drains what the client has registered before
			c.drainHolders(ctx, registration)
		}
	}
	request.Registration.Zone = cmp.Or(registration.Zone, c.config.Zone)
	name := "registration of " + registration.Service

	ctx, cancel := context.WithCancel(ctx)
	result := make(chan error, 1)
	var hasResult atomic.Bool
	setResult := func(err error) (isFirst bool) {
		if isFirst = !hasResult.Swap(true); isFirst {
			result <- err
		}
		return isFirst
	}
	defer time.AfterFunc(cmp.Or(c.config.RegisterWait, defaultRegisterWait), func() {
		if setResult(nil) {
			c.config.Logger.Warn("gossip: no node has accepted the " + name + " yet; retrying in the background")
		}
	}).Stop()
	holder := &holder{request: request}
	holder.draining, holder.startDrain = context.WithCancel(context.Background())
	holder.drained, holder.finishDrain = context.WithCancel(ctx)
	c.holders.Store(holder, nil)
	go func() {
		defer cancel()
		defer c.holders.Delete(holder)
		for {
			request := holder.buildRequest()
			err := c.keepStreaming(ctx, name, request, func(ctx context.Context, l *link, onResponse func()) error {
				return holder.hold(ctx, l, request, func() { onResponse(); setResult(nil) })
			})
			if errors.Is(err, errRequestChanged) {
				continue
			}
			if err == nil {
				err = errors.New("another client has deregistered the instance")
				c.config.Logger.Warn("gossip: the "+name+" has ended", "error", err)
			}
			isRejected := Reason(err) != "" || isPermanent(err)
			if setResult(fmt.Errorf("gossip: the %s has failed: %w", name, err)) || !isRejected || ctx.Err() != nil {
				return
			}
			c.config.Logger.Error("gossip: the "+name+" was rejected; retrying", "error", err)
			if !sleep(ctx, rejectedBackoff) {
				return
			}
		}
	}()
	return <-result
}

// Drain hides an instance that this client has registered from lookups, and then waits for clients to notice, for which 5
// seconds are usual. Call it before a graceful shutdown, while the context of Register is still open. Service, Address and
// Port identify the instance, and an Id spares the registrations with other IDs. In an outage, the instance drains once a
// node is back.
func (c *Client) Drain(ctx context.Context, registration *Registration, wait time.Duration) error {
	if !c.drainHolders(ctx, registration) {
		return fmt.Errorf("gossip: this client has no open registration of %q with that address and port", registration.GetService())
	}
	sleep(ctx, wait)
	return ctx.Err()
}

// drainHolders drains the open registrations of an instance, and reports whether there are any.
func (c *Client) drainHolders(ctx context.Context, registration *Registration) (isFound bool) {
	for key := range c.holders.Range {
		h := key.(*holder)
		if isSameInstance(h.request.Registration, registration) {
			isFound = true
			h.startDrain()
			pending, cancel := bind(ctx, h.drained)
			sleep(pending, cmp.Or(c.config.RegisterWait, defaultRegisterWait))
			cancel()
		}
	}
	return isFound
}

// isSameInstance reports whether two registrations describe one instance. Different IDs are different roles on its port.
func isSameInstance(a, b *Registration) bool {
	return strings.EqualFold(a.GetService(), b.GetService()) && a.GetAddress() == b.GetAddress() && a.GetPort() == b.GetPort() &&
		(a.GetId() == b.GetId() || a.GetId() == "" || b.GetId() == "")
}

// holder has the Hold calls of one registration.
type holder struct {
	request *gossipv1.DiscoveryServiceHoldRequest
	// open has the cancel function of each open call, by its context. A call outlasts its link, even without a response: a
	// node that is merely slow would otherwise remove the instance before the next one has replicated it.
	open  sync.Map
	guard watchdog

	draining, drained       context.Context // they end when Drain is called, and when a node has accepted that
	startDrain, finishDrain context.CancelFunc
}

func (h *holder) buildRequest() *gossipv1.DiscoveryServiceHoldRequest {
	request := proto.CloneOf(h.request)
	request.Registration.Draining = request.Registration.Draining || h.draining.Err() != nil
	return request
}

// hold holds the registration at one node, and returns nil if it was deregistered.
func (h *holder) hold(ctx context.Context, l *link, request *gossipv1.DiscoveryServiceHoldRequest, onResponse func()) error {
	outdated := h.draining.Done()
	if request.Registration.Draining {
		outdated = nil
	} else if h.draining.Err() != nil {
		return errRequestChanged
	}
	ctx, cancel := context.WithCancel(ctx)
	isAccepted := false
	h.open.Store(ctx, cancel)
	l.holds.Add(1)
	notify(l.checkRequests) // switches to the shorter interval
	attempt, leave := context.WithCancel(l.inUse)
	defer leave()
	attempt = h.guard.guardCall(attempt, l, request)
	results := make(chan error)
	go func() {
		defer func() { cancel(); h.open.Delete(ctx); l.holds.Add(-1) }()
		for response, err := range responses(gossipv1.NewDiscoveryServiceClient(l.conn).Hold(ctx, request)) {
			select {
			case results <- err:
				h.guard.onResponse(response.GetSync())
				h.guard.isWaiting.Store(true)
			case <-attempt.Done():
			}
		}
	}()
	for {
		select {
		case <-attempt.Done():
			return context.Cause(attempt)
		case <-outdated:
			return errRequestChanged
		case err := <-results:
			if errors.Is(err, io.EOF) {
				return nil
			} else if err != nil {
				return err
			}
			if !isAccepted {
				if isAccepted = true; request.Registration.Draining {
					h.finishDrain()
				}
				h.endEarlierCalls(ctx, l)
			}
			onResponse()
		}
	}
}

// endEarlierCalls ends the other calls once the node of an accepted one has served for drainPeriod. A node that fails
// sooner may not have replicated the instance, so the earlier calls then stay until another node has taken over.
func (h *holder) endEarlierCalls(accepted context.Context, l *link) {
	var earlier []context.CancelFunc
	for other, end := range h.open.Range {
		if other != accepted {
			earlier = append(earlier, end.(context.CancelFunc))
		}
	}
	if len(earlier) == 0 {
		return
	}
	due := clock() + drainPeriod.Seconds()
	go func() {
		for wait := drainPeriod; sleep(accepted, wait); wait = trialPollInterval {
			if l.hasServedUntil(due) {
				for _, end := range earlier {
					end()
				}
				return
			}
		}
	}()
}
