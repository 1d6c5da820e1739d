// Package choice is the policy by which a client chooses its node: a function of the nodes' states and the time. It does
// no IO and reads no clock.
//
// gossip_grpc/client/transport/node_choice.py has the same policy, and explains its rules and constants. Both are tested
// with the cases in testdata/choice.json.
package choice

import (
	"cmp"
	"math"
	"slices"
)

const (
	partitionConfirmation = 1.5
	checkInterval         = 4.0

	minBackoff, maxOutageBackoff        = 0.1, 1.0
	backoffPerClient, maxCrowdDoublings = 0.01, 3
	overloadBackoff, unreachableTimeout = 10.0, 3.25

	dialStagger, busyStagger, redialStagger = 0.5, 1.5, 3.0
	thoroughSearches                        = 2
	rebalanceRatio                          = 0.9
)

// Cause is why a client looks for another connection.
type Cause string

// The causes, by priority.
const (
	Silent      Cause = "silent"
	Failed      Cause = "failed"
	Partitioned Cause = "partitioned"
	Disk        Cause = "disk"
	Rejected    Cause = "rejected"
	Expiring    Cause = "expiring"
	Rebalance   Cause = "rebalance"
	Return      Cause = "return"
	None        Cause = "none"
)

// IsOutage reports whether the node does not serve at all.
func (c Cause) IsOutage() bool { return c == Silent || c == Failed }

var thoroughDials = map[Cause]int{Silent: 9, Failed: 2, Partitioned: 3, Disk: 3, Rejected: 2, Expiring: 6}

// Search is the search for one cause, and the history of those that have failed before it.
type Search struct {
	Cause      Cause
	Candidates []NodeState // in the order of their dials
	Failures   int
	Overloads  int // consecutive searches in which a candidate has timed out
	EndedAt    Seconds
	Jitter     float64 // from 0 to 1
}

// NewSearch returns the first search for a cause.
func NewSearch(cause Cause) Search { return Search{Cause: cause, EndedAt: -Never} }

// GiveUp records that no candidate was suitable.
func (s *Search) GiveUp(now Seconds, jitter float64) {
	hasTimedOut := func(n NodeState) bool {
		return n.HeardAt < n.DialledAt && min(n.FailedAt, now)-n.DialledAt > unreachableTimeout
	}
	if s.Overloads++; !slices.ContainsFunc(s.Candidates, hasTimedOut) {
		s.Overloads = 0
	}
	s.Failures++
	s.Candidates, s.EndedAt, s.Jitter = nil, now, jitter
}

// Situation is everything that the choice depends on, apart from the time.
type Situation struct {
	Node       NodeState
	Search     Search
	Others     []string // the client's other addresses, in order of preference
	Earlier    []string // for a limiter, the addresses that it prefers to its own
	Equal      string   // an address to rebalance to, which may be the client's own
	Priorities map[string]int
	Watches    int
	HasState   bool // whether a move would leave state behind, such as a node-bound value
	UsesTLS    bool
	Lag        Seconds // by which this process itself may delay a report
}

// Action is one of Dial, Move, Wait and GiveUp.
type Action any

type (
	// Dial opens a connection to an address, and adds it to the search's candidates.
	Dial string
	// Move moves to the candidate with this index.
	Move int
	// Wait asks again at this time, or when a state changes.
	Wait Seconds
	// GiveUp closes the candidates, and calls Search.GiveUp.
	GiveUp struct{}
)

type grade int

const (
	unsuitable grade = iota
	fallback
	good
)

// ChooseAction returns the cause to leave the node, and the next action. For a new cause, the caller starts a new Search.
func ChooseAction(s Situation, now Seconds) (Cause, Action) {
	cause, alarm := s.findCause(now), Never
	for _, moment := range []Seconds{s.Node.silentAt() + s.Lag, s.Node.PartitionedAt + partitionConfirmation} {
		if moment > now {
			alarm = min(alarm, moment)
		}
	}
	if cause == None {
		return cause, Wait(alarm)
	}
	if s.Search.Cause != cause {
		s.Search = NewSearch(cause)
	}
	action := s.continueSearch(now)
	if until, isWait := action.(Wait); isWait {
		return cause, min(until, Wait(alarm))
	}
	return cause, action
}

// FindFault returns the fault for which any client should leave a node, or None.
func FindFault(n *NodeState, now, lag Seconds) Cause {
	switch {
	case n.IsSilent(now - lag):
		return Silent
	case !n.IsSilent(now) && !n.IsServing(now) && (n.FailedAt <= now || n.HeardAt > -Never):
		return Failed
	case now >= n.PartitionedAt+partitionConfirmation:
		return Partitioned
	case n.Report.HasDiskProblem:
		return Disk
	}
	return None
}

func (s *Situation) findCause(now Seconds) Cause {
	lag := s.Lag
	if s.Search.Cause == Silent {
		lag = 0
	}
	switch fault := FindFault(&s.Node, now, lag); {
	case fault != None:
		return fault
	case s.Node.Rejection != "":
		return Rejected
	case s.Node.IsExpiring:
		return Expiring
	case s.Node.ShouldRebalance && s.Equal != "" && !s.HasState && s.Node.isHealthy(now):
		return Rebalance
	case len(s.Earlier) > 0:
		return Return
	}
	return None
}

func (s *Situation) continueSearch(now Seconds) Action {
	candidates := s.Search.Candidates
	if start := s.findStart(); len(candidates) == 0 && now < start {
		return Wait(start)
	}
	var grades []grade
	var pending []NodeState
	due, address := Never, ""
	for _, one := range candidates {
		grades = append(grades, s.gradeCandidate(&one, now))
		if one.isPending(now) {
			pending, due = append(pending, one), min(due, one.silentAt())
		} else if confirmedAt := one.InSyncAt + checkInterval; s.Search.Cause == Return && one.isHealthy(now) && confirmedAt > now {
			due = min(due, confirmedAt)
		}
	}
	if addresses := s.listAddresses(); len(candidates) < len(addresses) {
		address = addresses[len(candidates)]
	}
	switch {
	case slices.Contains(grades, good):
		return Move(slices.Index(grades, good))
	case len(pending) > 0 && now < s.findNextTurn(pending, address):
		return Wait(min(s.findNextTurn(pending, address), due))
	case address != "":
		return Dial(address)
	case slices.Contains(grades, fallback):
		return Move(slices.Index(grades, fallback))
	case due < Never:
		return Wait(due)
	}
	return GiveUp{}
}

// findStart returns when the next search may begin.
func (s *Situation) findStart() Seconds {
	search := s.Search
	if search.Failures == 0 {
		return s.Node.DialledAt + minBackoff // every node may reject this client
	}
	limit, spread := maxOutageBackoff, overloadBackoff*float64(min(search.Overloads, 2))
	if !search.Cause.IsOutage() {
		limit = checkInterval
		spread += math.Ldexp(backoffPerClient*float64(s.Node.Report.Clients), min(search.Failures-1, maxCrowdDoublings))
	}
	if search.Cause == Return {
		spread = 0
	}
	backoff := min(math.Ldexp(minBackoff, min(search.Failures, 16)), limit) * (1 + search.Jitter) / 2
	return search.EndedAt + backoff + spread*search.Jitter
}

// listAddresses returns the addresses that a search dials, in order.
func (s *Situation) listAddresses() (addresses []string) {
	switch s.Search.Cause {
	case Rebalance:
		return []string{s.Equal}
	case Return:
		return s.Earlier
	case Expiring:
	default:
		addresses = slices.Clone(s.Others)
	}
	if s.Node.Address != "" {
		addresses = append(addresses, s.Node.Address)
	}
	isThorough := s.Search.Overloads == 0 && s.Search.Failures < thoroughSearches
	for isThorough && len(addresses) > 0 && len(addresses) < thoroughDials[s.Search.Cause] {
		addresses = append(addresses, addresses[len(addresses)-1])
	}
	return addresses
}

// findNextTurn returns until when the pending candidates are ahead of the next address, or of a fallback.
func (s *Situation) findNextTurn(pending []NodeState, address string) Seconds {
	last, stagger := pending[len(pending)-1], dialStagger
	isRedial := slices.ContainsFunc(pending, func(n NodeState) bool { return n.Address == address })
	isBusy := slices.ContainsFunc(pending, func(n NodeState) bool { return n.IsConnected }) || s.UsesTLS && (isRedial || len(pending) > 1)
	if s.Search.Overloads > 0 || isRedial && s.Search.Cause != Silent {
		stagger = redialStagger
	} else if isBusy || s.Priorities[address] > s.Priorities[last.Address] {
		stagger = busyStagger
	}
	if slices.ContainsFunc(pending, func(n NodeState) bool { return n.HasHandshake }) {
		crowd := cmp.Or(float64(s.Node.Report.Clients), math.Inf(1))
		stagger += min(backoffPerClient*crowd, redialStagger)
	}
	return last.DialledAt + stagger + s.Lag
}

func (s *Situation) gradeCandidate(candidate *NodeState, now Seconds) grade {
	cause := s.Search.Cause
	isUsable := candidate.isSound() && candidate.Report.FreeWatchSlots >= float64(s.Watches)
	switch isSame := candidate.IsSameNode(&s.Node); {
	case !candidate.IsServing(now):
		return unsuitable
	case cause.IsOutage() && isUsable, isSame && cause == Expiring:
		return good
	case cause.IsOutage(), isSame && s.Node.IsExpiring:
		return fallback
	case isSame || !isUsable || !s.isBetter(candidate, now):
		return unsuitable
	case cause == Expiring:
		return fallback
	}
	return good
}

// isBetter reports whether another node, which is sound and has room, removes the cause of a search.
func (s *Situation) isBetter(candidate *NodeState, now Seconds) bool {
	here, there := s.Node.Report, candidate.Report
	switch cause := s.Search.Cause; {
	case cause == Rejected:
		return s.Node.Rejection != "watch" || there.NodeID == "" || there.FreeWatchSlots > 2*here.FreeWatchSlots
	case !candidate.isHealthy(now):
		return false
	case cause == Expiring:
		return !s.HasState || s.Search.Failures > 0
	case cause == Rebalance:
		return there.NodeID != "" && float64(there.Clients) < rebalanceRatio*float64(here.Clients)
	default:
		return cause != Return || now >= candidate.InSyncAt+checkInterval
	}
}
