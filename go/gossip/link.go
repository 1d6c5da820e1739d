package gossip

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"github.com/gossip-grpc/gossip-grpc/go/gossip/internal/choice"
)

const (
	connectTimeout = 3 * time.Second
	drainPeriod    = 5 * time.Second // a replaced connection stays open for its writes and registrations

	// With fixed flow control windows, gRPC does not answer each message with a ping, which the node would have to handle.
	streamWindowBytes, connectionWindowBytes = 1 << 20, 4 << 20

	maxResponseBytes = 16 << 20

	clusterKey, clientKey = "gossip-cluster", "gossip-client"
)

// link is the connection to one node. Another link to the same address may lead to another node.
type link struct {
	address     string
	credentials *credentialSet
	conn        *grpc.ClientConn // nil until the client has found its first node

	inUse   context.Context // ends when the link is replaced, or the client is closed
	retire  context.CancelFunc
	trusted context.Context // like inUse, but outlasts a planned move
	abandon context.CancelFunc

	isAccepted    atomic.Bool // whether the node's kernel has accepted the connection
	wasLeftUp     atomic.Bool // whether the node was serving when the link was replaced
	state         atomic.Pointer[nodeState]
	stateLock     sync.Mutex    // for writers
	changed       chan struct{} // wakes the monitor
	checkRequests chan struct{} // for a node that must be polled
	stopFollowing context.CancelFunc

	calls, holds, responders atomic.Int64 // what still needs the connection after it is replaced
}

func (c *Client) newLink(address string) *link {
	l := &link{address: address, credentials: c.credentials.reload(c.config.Logger), changed: c.changed, checkRequests: make(chan struct{}, 1), stopFollowing: func() {}}
	l.trusted, l.abandon = context.WithCancel(c.ctx)
	l.inUse, l.retire = context.WithCancel(l.trusted)
	l.state.Store(&nodeState{NodeState: choice.NewNodeState(address, clock(), firstHeartbeatTimeout.Seconds())})
	return l
}

// openLink starts to connect, and to follow the node's state.
func (c *Client) openLink(address string) *link {
	l, transport := c.newLink(address), insecure.NewCredentials()
	if l.credentials.tls != nil {
		transport = credentials.NewTLS(l.credentials.tls)
	}
	target := address
	if !strings.HasPrefix(address, "unix:") {
		target = "passthrough:///" + strings.ReplaceAll(address, "%", "%25")
	}
	conn, err := grpc.NewClient(target,
		grpc.WithContextDialer(l.dial),
		grpc.WithTransportCredentials(transport),
		grpc.WithPerRPCCredentials(callMetadata{c, l.credentials.token}),
		grpc.WithNoProxy(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseBytes)),
		grpc.WithChainUnaryInterceptor(c.config.Interceptors...),
		grpc.WithChainUnaryInterceptor((&pipeline{ctx: c.ctx, isDisabled: c.config.DisablePipelining}).intercept),
		grpc.WithStaticStreamWindowSize(streamWindowBytes),
		grpc.WithStaticConnWindowSize(connectionWindowBytes),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: initialBackoff, Multiplier: 2, Jitter: 0.2, MaxDelay: maxBackoff},
			MinConnectTimeout: handshakeTimeout,
		}),
	)
	if err != nil {
		l.recordFailure(err)
		return l
	}
	canRebalance := len(c.listEqualTargets()) > 0
	following, stop := context.WithCancel(l.trusted)
	l.conn, l.stopFollowing = conn, stop
	c.background.Go(func() { c.followNode(following, l, canRebalance) })
	return l
}

// dial gives up on an unreachable host much sooner than gRPC gives up on the handshake with a busy node.
func (l *link) dial(ctx context.Context, _ string) (net.Conn, error) {
	network := "tcp"
	address, isSocket := strings.CutPrefix(l.address, "unix:")
	if isSocket {
		network = "unix"
	}
	conn, err := (&net.Dialer{Timeout: connectTimeout, KeepAlive: -1}).DialContext(ctx, network, address) // gRPC pings
	l.isAccepted.Store(err == nil)
	return conn, err
}

func (l *link) isTo(t target) bool { return l.address == t.address }

// hasServedUntil reports whether the node has sent a report since a time, and is not partitioned. A node that was in
// that state when the client left it counts too, because it sends no more reports.
func (l *link) hasServedUntil(moment choice.Seconds) bool {
	state := l.state.Load()
	return l.wasLeftUp.Load() || state.HeardAt >= moment && state.PartitionedAt == choice.Never
}

func (l *link) close() {
	l.abandon()
	if l.conn != nil {
		_ = l.conn.Close()
	}
}

// replaceLink moves new calls, watches and registrations to another link. After a planned move, open calls finish at the
// old node, and responders stay there while that node is healthy.
func (c *Client) replaceLink(old, next *link, isPlanned bool) {
	state := old.state.Load()
	old.wasLeftUp.Store(state.IsServing(clock()) && state.PartitionedAt == choice.Never)
	c.current.Store(next)
	old.retire()
	if !isPlanned {
		old.abandon()
	}
	if old.responders.Load() == 0 {
		old.stopFollowing() // so that the node no longer counts this client
	}
	c.background.Go(func() {
		defer old.close()
		for wait := drainPeriod; sleep(c.ctx, wait); wait = time.Second {
			if old.responders.Load() > 0 && choice.FindFault(&old.state.Load().NodeState, clock(), 0) != choice.None {
				old.abandon()
			}
			if old.holds.Load()+old.responders.Load() == 0 && (!isPlanned || old.calls.Load() == 0) {
				return
			}
		}
	})
}

// awaitLink returns the link in use. It waits only if the client has never had one.
func (c *Client) awaitLink(ctx context.Context) (*link, error) {
	for c.ctx.Err() == nil {
		l := c.current.Load()
		if l.conn != nil {
			return l, nil
		}
		select {
		case <-l.inUse.Done():
		case <-ctx.Done():
			if problem := c.problem.Load(); problem != nil && !errors.Is(ctx.Err(), context.Canceled) {
				return nil, status.Errorf(codes.Unavailable, "gossip: no node is available: %v", *problem)
			}
			return nil, status.FromContextError(ctx.Err()).Err()
		}
	}
	return nil, ErrClosed
}

// bind returns a context that also ends with another one.
func bind(ctx, other context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(other, cancel)
	return ctx, func() { stop(); cancel() }
}

// notify wakes the receiver of a channel with a buffer of one.
func notify(wakeups chan<- struct{}) {
	select {
	case wakeups <- struct{}{}:
	default:
	}
}

// callMetadata adds the token, and the names of the client and its cluster, to every call.
type callMetadata struct {
	client *Client
	token  string
}

func (m callMetadata) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	pairs := map[string]string{clientKey: m.client.introduction}
	if m.token != "" {
		pairs["authorization"] = "Bearer " + m.token
	}
	if name := m.client.clusterName.Load(); name != nil {
		pairs[clusterKey] = *name
	}
	return pairs, nil
}

// RequireTransportSecurity is false, because a node may check tokens on loopback or a Unix socket without TLS.
// newClient has checked the addresses.
func (callMetadata) RequireTransportSecurity() bool { return false }
