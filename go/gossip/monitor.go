package gossip

import (
	"errors"
	"math/rand/v2"
	"slices"
	"time"
)

const (
	// All clients of a node search at the same time, and a search may connect to that node again. So the backoff between
	// searches grows with their number, and doubles up to maxSearchDoublings times.
	searchBackoffPerClient = 5 * time.Millisecond
	maxSearchDoublings     = 3

	overloadBackoff         = 10 * time.Second
	redialDelay, maxRedials = 750 * time.Millisecond, 8

	returnInterval = 3 * time.Second // between the limiters' checks of earlier addresses
	rebalanceRatio = 0.9
)

// monitor decides which node a client uses.
type monitor struct {
	*Client
	failures  int           // consecutive searches that have found no better node
	overloads int           // the same for searches that have timed out at a node
	backoff   time.Duration // before the next search, while the client has no node
	notBefore time.Time     // of the next search, while the current node responds
	isWarned  bool
	returnAt  time.Time
	recovered string // an earlier address that was in sync at the limiters' last check
}

// run keeps the client at a healthy node until it is closed.
func (m *monitor) run() {
	defer func() { m.current.Load().close() }()
	for m.ctx.Err() == nil {
		l := m.current.Load()
		state := l.state.Load()
		problem := state.problem()
		if problem == nil {
			m.logRecovery()
		}
		if problem != nil && problem != errPartitioned {
			if !m.failOver(l, problem, isAnyNode) {
				sleep(m.ctx, initialBackoff) // rejected calls wake the monitor too
				l.awaitChange(m.backoff - initialBackoff)
			}
			continue
		}
		if time.Now().After(m.notBefore) {
			m.lookForBetterNode(l, state)
		}
		if state.GetShouldReconnect() && l.inUse.Err() == nil {
			m.moveAsPlanned(l, []target{{address: l.address}}, func(s *nodeState) bool { return s.isInSync() || !state.isInSync() })
		}
		wait := time.Until(state.validUntil)
		if left := time.Until(m.notBefore); left > 0 {
			wait = min(wait, left)
		}
		l.awaitChange(wait)
	}
}

// lookForBetterNode leaves a node that still serves, if there is a reason to.
func (m *monitor) lookForBetterNode(l *link, state *nodeState) {
	switch rejection := l.rejection.Swap(nil); {
	case state.problem() == errPartitioned && rejection == nil:
		m.failOver(l, errPartitioned, (*nodeState).isInSync)
	case rejection != nil:
		m.failOver(l, *rejection, func(s *nodeState) bool {
			hasRoom := s.FreeWatchSlots > 2*state.FreeWatchSlots && int64(s.FreeWatchSlots) >= m.streams.Load()-l.holds.Load()
			isPolled := s.NodeId == ""
			return isPolled || s.NodeId != state.NodeId && (hasRoom || Reason(*rejection) != "WATCH_LIMIT")
		})
	case state.ShouldRebalance:
		_, _ = m.listTargets() // after a failed lookup, the previous addresses are good enough
		targets := m.listEqualTargets()
		m.moveAsPlanned(l, targets[:min(len(targets), 1)], func(s *nodeState) bool {
			return s.isInSync() && s.Clients > 0 && float64(s.Clients) < rebalanceRatio*float64(state.Clients)
		})
	case m.isForLimiters:
		m.returnToEarlierNode(l)
	}
}

// failOver replaces a link that has a problem, and returns false if it finds no suitable node.
func (m *monitor) failOver(old *link, cause error, isSuitable func(*nodeState) bool) bool {
	targets, lookupErr := m.listTargets()
	// The current address comes last, because a new connection may lead to another node behind it.
	if i := slices.IndexFunc(targets, old.isTo); i >= 0 {
		targets = append(slices.Delete(targets, i, i+1), target{address: old.address})
	}
	// A load balancer may choose a hung node, so a connection that does not respond is not the only one to try.
	if len(targets) == 1 && m.overloads == 0 && old.state.Load().problem() != errPartitioned {
		delays := []time.Duration{connectTimeout}
		if old.conn != nil && cause == errSilent {
			delays = slices.Repeat([]time.Duration{redialDelay}, maxRedials)
		}
		for _, delay := range delays {
			targets = append(targets, target{address: targets[0].address, delay: delay})
		}
	}
	if m.overloads > 0 {
		for i := range targets {
			targets[i].delay = connectTimeout
		}
	}
	next, err := m.findNode(targets, isSuitable)
	state := old.state.Load()
	if err != nil {
		if old.conn != nil {
			err = errors.Join(cause, err)
		}
		m.recordFailedSearch(state, errors.Join(err, lookupErr))
		return false
	}
	m.failures, m.overloads, m.notBefore = 0, 0, time.Now().Add(initialBackoff)
	if (cause == errSilent || cause == errPartitioned) && state.problem() == nil { // the node has recovered meanwhile
		next.close()
		return true
	}
	m.replaceLink(old, next, false)
	m.logRecovery()
	if next.address == old.address {
		m.config.Logger.Info("gossip: reconnected", "address", next.address, "node", next.state.Load().GetNodeId(), "error", cause)
	} else if old.conn != nil {
		m.config.Logger.Warn("gossip: failing over", "from", old.address, "to", next.address, "error", cause)
	}
	return true
}

func (m *monitor) recordFailedSearch(state *nodeState, err error) {
	crowd := time.Duration(state.GetClients()) * searchBackoffPerClient << min(m.failures, maxSearchDoublings)
	m.failures++
	m.backoff = backoffAfter(m.failures)
	if errors.Is(err, errOverloaded) { // prompt retries of thousands of clients would all time out again
		m.backoff += rand.N(overloadBackoff << min(m.overloads, 1))
		m.overloads++
	} else {
		m.overloads = 0
	}
	m.notBefore = time.Now().Add(m.backoff + rand.N(2*crowd+1))
	m.problem.Store(&err)
	if !m.isWarned && state.problem() != nil && m.ctx.Err() == nil {
		m.isWarned = true
		m.config.Logger.Warn("gossip: no healthy node is available", "error", err)
	}
}

func (m *monitor) logRecovery() {
	if m.isWarned {
		m.isWarned, m.failures = false, 0
		m.config.Logger.Info("gossip: a healthy node is available again", "address", m.Address())
	}
}

func (m *monitor) moveAsPlanned(old *link, targets []target, isSuitable func(*nodeState) bool) {
	if next, err := m.findNode(targets, isSuitable); err == nil {
		m.replaceLink(old, next, true)
	}
}

// returnToEarlierNode moves to an earlier address whose node was in sync at two consecutive checks. All limiters thus meet
// at one node again, where their limit is exact.
func (m *monitor) returnToEarlierNode(old *link) {
	if time.Now().Before(m.returnAt) {
		return
	}
	targets, _ := m.listTargets() // after a failed lookup, the previous addresses are good enough
	if i := slices.IndexFunc(targets, old.isTo); i >= 0 {
		targets = targets[:i]
	}
	switch next, err := m.findNode(targets, (*nodeState).isInSync); {
	case err != nil:
		m.recovered = ""
	case next.address != m.recovered:
		m.recovered = next.address
		next.close()
	default:
		m.config.Logger.Info("gossip: the limiters return to an earlier address", "from", old.address, "to", next.address)
		m.recovered = ""
		m.replaceLink(old, next, true)
	}
	m.returnAt = time.Now().Add(returnInterval)
}
