package gossip

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

// Nodes up to 0.5.0 send no heartbeats, and hide the instances of a lost node within seconds.
const (
	registeredCheckInterval = time.Second
	idleCheckInterval       = 4 * time.Second
	minCheckInterval        = 100 * time.Millisecond
	checkTimeout            = 1500 * time.Millisecond
)

// maxPatience bounds the time that a client adds to its node's timeout. The sum is below the default failover grace.
const maxPatience = 15 * time.Second

var (
	errPartitioned = errors.New("the node is partitioned from its cluster")
	errSilent      = errors.New("the node does not respond")
	errNotReady    = errors.New("the node is starting or stopping")
)

type heartbeat = gossipv1.ClusterServiceWatchNodeResponse

// nodeState is the latest news of a link's node.
type nodeState struct {
	*heartbeat
	validUntil time.Time
	failure    error // why no more news will arrive
}

// problem returns why the client should look for another node, or nil.
func (s *nodeState) problem() error {
	switch {
	case s.failure != nil:
		return s.failure
	case time.Now().After(s.validUntil):
		return errSilent
	case !s.GetIsReady():
		return errNotReady
	}
	switch s.GetSyncStatus() {
	case gossipv1.SyncStatus_SYNC_STATUS_ISOLATED, gossipv1.SyncStatus_SYNC_STATUS_MINORITY, gossipv1.SyncStatus_SYNC_STATUS_GAVE_UP:
		return errPartitioned
	}
	return nil
}

func (s *nodeState) isInSync() bool {
	return s.GetSyncStatus() == gossipv1.SyncStatus_SYNC_STATUS_IN_SYNC
}

func (l *link) setState(beat *heartbeat, validFor time.Duration) {
	l.state.Store(&nodeState{heartbeat: beat, validUntil: time.Now().Add(validFor)})
	notify(l.changed)
}

// followNode keeps a link's state current until the connection fails.
func (c *Client) followNode(ctx context.Context, l *link, canRebalance bool) {
	err := c.receiveHeartbeats(ctx, l, canRebalance)
	// A health check needs no token. The application's own calls then report a wrong one.
	if code := status.Code(err); isPermanent(err) || code == codes.Unimplemented || code == codes.Unauthenticated {
		err = c.pollHealth(ctx, l)
	}
	l.state.Store(&nodeState{failure: err})
	notify(l.changed)
}

func (c *Client) receiveHeartbeats(ctx context.Context, l *link, canRebalance bool) error {
	dueAt, patience := time.Now(), time.Duration(0)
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
		// A slow start or a late heartbeat shows that the node or this process is overloaded, and a search would add to that.
		patience = min(max(patience/2, 2*time.Since(dueAt)), maxPatience)
		dueAt = time.Now().Add(beat.Timeout.AsDuration())
		l.setState(beat, beat.Timeout.AsDuration()+patience)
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
		sync := "SYNC_STATUS_" + strings.ToUpper(strings.Join(trailer["gossip-sync-status"], ""))
		beat := &heartbeat{
			IsReady:    health.Status == grpc_health_v1.HealthCheckResponse_SERVING,
			SyncStatus: gossipv1.SyncStatus(gossipv1.SyncStatus_value[sync]),
		}
		interval := idleCheckInterval
		if l.holds.Load() > 0 {
			interval = registeredCheckInterval
		}
		l.setState(beat, interval+checkTimeout)
		sleep(ctx, minCheckInterval)
		select {
		case <-ctx.Done():
		case <-l.checkRequests:
			l.setState(beat, checkTimeout)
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
