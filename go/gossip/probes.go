package gossip

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip/internal/choice"
)

// Health checks replace a rejected WatchNode stream. They are frequent, because nodes hide the instances of a lost node
// within seconds.
const (
	registeredCheckInterval = time.Second
	idleCheckInterval       = 4 * time.Second
	minCheckInterval        = 100 * time.Millisecond
	checkTimeout            = 1500 * time.Millisecond
)

// New calls queue at a busy node. A client that gave up early would only join the queue again.
const handshakeTimeout, firstHeartbeatTimeout = 10 * time.Second, 20 * time.Second

var epoch = time.Now()

// clock returns the monotonic time for package choice.
func clock() choice.Seconds { return time.Since(epoch).Seconds() }

// nodeState is the policy's view of a link's node, with the errors behind it.
type nodeState struct {
	choice.NodeState
	failure   error // why no more reports will arrive
	rejection error
}

// problem returns why the client would leave the node, or nil.
func (s *nodeState) problem() error {
	if s.failure != nil {
		return s.failure
	}
	switch choice.FindFault(&s.NodeState, clock(), 0) {
	case choice.Silent:
		return errors.New("the node does not respond")
	case choice.Failed:
		return errors.New("the node is starting or stopping")
	case choice.Partitioned:
		return errors.New("the node is partitioned from its cluster")
	case choice.Disk:
		return errors.New("the node cannot write to its disk")
	}
	return s.rejection
}

// updateState changes a link's state, and wakes the monitor.
func (l *link) updateState(change func(*nodeState)) {
	l.stateLock.Lock()
	defer l.stateLock.Unlock()
	state := *l.state.Load()
	change(&state)
	l.state.Store(&state)
	notify(l.changed)
}

func (l *link) recordReport(report choice.Report) {
	l.updateState(func(s *nodeState) { s.OnReport(clock(), report) })
}

func (l *link) recordFailure(err error) {
	l.updateState(func(s *nodeState) { s.FailedAt, s.failure = clock(), err })
}

func (l *link) describeCandidate() choice.NodeState {
	state := l.state.Load().NodeState
	state.HasHandshake = l.conn != nil && l.conn.GetState() == connectivity.Ready
	// Without TLS, the handshake is too cheap to be the reason for a delay.
	state.IsConnected = state.HasHandshake || l.credentials.tls != nil && l.isAccepted.Load()
	return state
}

// followNode keeps a link's state current until the connection fails.
func (c *Client) followNode(ctx context.Context, l *link, canRebalance bool) {
	err := c.receiveHeartbeats(ctx, l, canRebalance)
	// A node with a full queue is alive, so retry after the delay that it asks for.
	for delay, _ := retryDelay(err); Reason(err) == queueLimit && sleep(ctx, max(delay, initialBackoff)); {
		err = c.receiveHeartbeats(ctx, l, canRebalance)
	}
	// A health check needs no token. The application's own calls then report a wrong one.
	if code := status.Code(err); isPermanent(err) || code == codes.Unimplemented || code == codes.Unauthenticated {
		l.updateState(func(s *nodeState) { s.IsUnauthenticated = code == codes.Unauthenticated })
		err = c.pollHealth(ctx, l)
	}
	l.recordFailure(err)
}

func (c *Client) receiveHeartbeats(ctx context.Context, l *link, canRebalance bool) error {
	stream, err := gossipv1.NewClusterServiceClient(l.conn).WatchNode(ctx, &gossipv1.ClusterServiceWatchNodeRequest{CanRebalance: canRebalance})
	if err != nil {
		return err
	}
	header, _ := stream.Header() // Recv returns the error
	if err := c.pinCluster(header); err != nil {
		return err
	}
	for {
		beat, err := stream.Recv()
		if err != nil {
			return err
		}
		l.recordReport(choice.Report{
			IsReady:         beat.IsReady,
			Sync:            strings.ToLower(strings.TrimPrefix(beat.SyncStatus.String(), "SYNC_STATUS_")),
			NodeID:          beat.NodeId,
			Timeout:         beat.Timeout.AsDuration().Seconds(),
			HasDiskProblem:  beat.DiskProblem != "",
			Clients:         int(beat.Clients),
			FreeWatchSlots:  float64(beat.FreeWatchSlots),
			ShouldReconnect: beat.ShouldReconnect,
			ShouldRebalance: beat.ShouldRebalance,
		})
	}
}

// pollHealth stands in for the heartbeats of a node that sends none.
func (c *Client) pollHealth(ctx context.Context, l *link) error {
	for {
		var trailer metadata.MD
		health, err := grpc_health_v1.NewHealthClient(l.conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{}, grpc.Trailer(&trailer))
		if err = errors.Join(err, c.pinCluster(trailer)); err != nil {
			return err
		}
		interval := idleCheckInterval
		if l.holds.Load() > 0 {
			interval = registeredCheckInterval
		}
		l.recordReport(choice.Report{
			IsReady:        health.Status == grpc_health_v1.HealthCheckResponse_SERVING,
			Sync:           strings.Join(trailer["gossip-sync-status"], ""),
			Timeout:        (interval + checkTimeout).Seconds(),
			HasDiskProblem: len(trailer["gossip-disk-problem"]) > 0,
			FreeWatchSlots: math.Inf(1),
		})
		sleep(ctx, minCheckInterval) // limits the rate of requested checks
		select {
		case <-ctx.Done():
		case <-l.checkRequests:
			l.updateState(func(s *nodeState) { s.DueAt = clock() + checkTimeout.Seconds() })
		case <-time.After(interval - minCheckInterval):
		}
	}
}

// requestCheck has an effect only at a node that is polled. A node whose heartbeats arrive is slow, and has not failed.
func (c *Client) requestCheck() { notify(c.current.Load().checkRequests) }

// pinCluster accepts only the first cluster name that it sees, because an address may pass to another cluster.
func (c *Client) pinCluster(pairs metadata.MD) error {
	for _, name := range pairs[clusterKey] {
		if c.clusterName.CompareAndSwap(nil, &name); *c.clusterName.Load() != name {
			return fmt.Errorf("the node belongs to another cluster, %q", name)
		}
	}
	return nil
}
