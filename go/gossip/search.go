package gossip

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/connectivity"
)

const (
	connectStagger = 250 * time.Millisecond  // head start of each address over the next, as in RFC 8305
	patientStagger = 1500 * time.Millisecond // the same for a node that is merely busy, and over a backup
	// New calls queue at a busy node. A client that gave up early would only join the queue again.
	handshakeTimeout, firstHeartbeatTimeout = 10 * time.Second, 20 * time.Second
)

var errOverloaded = errors.New("the node or this process is overloaded or hung")

// listTargets resolves the SRV names, and returns all addresses in order of preference.
func (c *Client) listTargets() (targets []target, err error) {
	for _, source := range c.sources {
		err = errors.Join(err, source.refresh(c.ctx, !c.isForLimiters))
		targets = append(targets, source.targets...)
	}
	return targets, err
}

// listEqualTargets returns the addresses among which the client has no preference. A single address counts, because it
// may be a load balancer.
func (c *Client) listEqualTargets() []target {
	if len(c.sources) > 1 || c.isForLimiters {
		return nil
	}
	all := c.sources[0].targets
	best := slices.DeleteFunc(slices.Clone(all), func(t target) bool { return t.priority != all[0].priority })
	if slices.ContainsFunc(best, func(t target) bool { return t.weight != best[0].weight }) {
		return nil
	}
	return best
}

// findNode connects to the first node that is ready and suitable. It gives up if the current link recovers from a problem.
func (c *Client) findNode(targets []target, isSuitable func(*nodeState) bool) (*link, error) {
	type result struct {
		*link
		err error
	}
	problems := []error{errors.New("found no node to use")}
	results := make(chan result, len(targets))
	var pending []*link
	defer func() {
		for _, l := range pending {
			l.close()
		}
	}()
	current := c.current.Load()
	hadProblem := current.state.Load().problem() != nil
	var startedAt time.Time
	for next := 0; next < len(targets) || len(pending) > 0; {
		if hadProblem && current.state.Load().problem() == nil {
			break
		}
		if next < len(targets) && (len(pending) == 0 || time.Since(startedAt) >= c.headStart(pending, targets[next-1], targets[next])) {
			l, err := c.openLink(targets[next].address, len(c.listEqualTargets()) > 0)
			if next++; err != nil {
				problems = append(problems, err)
				continue
			}
			pending, startedAt = append(pending, l), time.Now()
			c.background.Go(func() { results <- result{l, awaitFirstState(l, isSuitable)} })
		}
		select {
		case found := <-results:
			pending = slices.DeleteFunc(pending, func(l *link) bool { return l == found.link })
			if found.err == nil {
				return found.link, nil
			}
			found.close()
			problems = append(problems, fmt.Errorf("%s: %w", found.address, found.err))
		case <-time.After(connectStagger):
		}
	}
	return nil, errors.Join(problems...)
}

// headStart returns how long the pending connections may take before the next target is tried as well.
func (c *Client) headStart(pending []*link, previous, next target) time.Duration {
	isBusy := func(l *link) bool { // a needless TLS handshake costs a node more than all of a client's watches
		return l.conn.GetState() == connectivity.Ready || c.config.TLS != nil && l.isAccepted.Load()
	}
	if next.priority > previous.priority || slices.ContainsFunc(pending, isBusy) {
		return max(patientStagger, next.delay)
	}
	return next.delay
}

func isAnyNode(*nodeState) bool { return true }

func awaitFirstState(l *link, isSuitable func(*nodeState) bool) error {
	select {
	case <-l.trusted.Done():
	case <-l.changed:
	case <-time.After(firstHeartbeatTimeout):
	}
	state := l.state.Load()
	if err := state.problem(); err != nil && err != errPartitioned {
		if time.Since(l.openedAt) > connectTimeout+connectStagger { // an unreachable host fails on time
			return fmt.Errorf("%w (%w)", err, errOverloaded)
		}
		return err
	}
	if !isSuitable(state) {
		return errors.New("the node is no better than the current one")
	}
	return nil
}
