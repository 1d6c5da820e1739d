package choice

import "math"

// Seconds is a duration, or a time on a monotonic clock.
type Seconds = float64

// Never is the time of an event that is not expected, and -Never that of one that has not happened.
var Never = math.Inf(1)

// maxPatience bounds the time that a client adds to its node's timeout. The sum is below the default failover grace.
const maxPatience = 15.0

// Report is a heartbeat of WatchNode, which documents the fields, or the part of one that a health check reveals.
type Report struct {
	IsReady         bool
	Sync            string
	NodeID          string
	Timeout         Seconds
	HasDiskProblem  bool
	Clients         int
	FreeWatchSlots  float64
	ShouldReconnect bool
	ShouldRebalance bool
}

// NodeState is a client's knowledge of the node at the other end of one connection.
type NodeState struct {
	Address       string
	Report        Report
	DialledAt     Seconds
	HeardAt       Seconds
	DueAt         Seconds // of the next report
	Patience      Seconds // added to DueAt, so that an overloaded node or client causes few searches
	FailedAt      Seconds
	PartitionedAt Seconds
	InSyncAt      Seconds
	Rejection     string // "call" for a request that another node may accept, or "watch" if the node had no slot

	IsConnected       bool // whether the node may already be working on a connection that has no report yet
	HasHandshake      bool // whether that connection is established
	IsExpiring        bool // whether the connection must be replaced soon
	IsUnauthenticated bool
	ShouldRebalance   bool
}

// NewNodeState returns the state of a connection whose first report is due within a timeout.
func NewNodeState(address string, now, timeout Seconds) NodeState {
	return NodeState{
		Address: address, DialledAt: now, HeardAt: -Never, DueAt: now + timeout,
		FailedAt: Never, PartitionedAt: Never, InSyncAt: Never,
	}
}

// OnReport records a report. A slow start or a late heartbeat shows an overload, to which a search would only add.
func (n *NodeState) OnReport(now Seconds, report Report) {
	delay := now - n.DueAt
	if n.HeardAt < n.DialledAt {
		delay = now - n.DialledAt
	}
	if n.Patience = min(max(n.Patience/2, 2*delay), maxPatience); report.NodeID == "" {
		n.Patience = 0
	}
	n.Report, n.HeardAt, n.DueAt, n.FailedAt = report, now, now+report.Timeout, Never
	n.PartitionedAt = since(n.PartitionedAt, now, report.Sync == "isolated" || report.Sync == "minority" || report.Sync == "gave_up")
	n.InSyncAt = since(n.InSyncAt, now, report.IsReady && report.Sync == "in_sync")
	n.IsExpiring = n.IsExpiring || report.ShouldReconnect
	n.ShouldRebalance = n.ShouldRebalance || report.ShouldRebalance
}

func since(start, now Seconds, holds bool) Seconds {
	if holds {
		return min(start, now)
	}
	return Never
}

// silentAt returns from when the node counts as unresponsive; never, if its connection has failed before that.
func (n *NodeState) silentAt() Seconds {
	if n.FailedAt < n.DueAt+n.Patience {
		return Never
	}
	return n.DueAt + n.Patience
}

// isSound reports whether the node would serve this client's writes, and is connected to its cluster.
func (n *NodeState) isSound() bool {
	return n.PartitionedAt == Never && !n.Report.HasDiskProblem && !n.IsUnauthenticated
}

// IsSilent reports whether a report is overdue.
func (n *NodeState) IsSilent(now Seconds) bool { return now >= n.silentAt() }

func (n *NodeState) isPending(now Seconds) bool {
	return n.HeardAt < n.DialledAt && n.FailedAt == Never && !n.IsSilent(now)
}

// IsServing reports whether the node responds, and serves at least reads.
func (n *NodeState) IsServing(now Seconds) bool {
	return (n.Report.IsReady || n.Report.HasDiskProblem) && n.FailedAt == Never && !n.IsSilent(now)
}

func (n *NodeState) isHealthy(now Seconds) bool {
	return n.IsServing(now) && n.isSound() && n.InSyncAt < Never
}

// IsSameNode reports whether two connections are known to lead to one node.
func (n *NodeState) IsSameNode(other *NodeState) bool {
	return n.Report.NodeID != "" && n.Report.NodeID == other.Report.NodeID
}
