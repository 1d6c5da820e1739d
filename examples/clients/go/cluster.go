package main

import (
	"cmp"
	"context"
	"errors"
	"io"
	"iter"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	gossipv1 "gossip.example/tour/gen/gossip/v1"
)

const (
	attemptTimeout = 5 * time.Second        // deadline for one attempt at one node
	callTimeout    = 20 * time.Second       // deadline for a call, including all retries
	pause          = 200 * time.Millisecond // initial backoff after all nodes have failed; doubles each time
	maxPause       = 2 * time.Second        // maximum backoff
	steady         = 5 * time.Second        // a stream that stays up this long resets its backoff
)

// --- error handling ---

// Info is the ErrorInfo that a node attached to an error. Without it, the error came from a proxy, another server or
// gRPC.
func Info(err error) *errdetails.ErrorInfo {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Domain == "gossip-grpc" {
			return info
		}
	}
	return nil
}

// These reasons have no retry delay, because only another node can serve the call.
var askAnother = []string{"FOREIGN_CLUSTER", "NOT_IMPLEMENTED"}

// A node sends a retry delay only if it has not applied the call. That also covers reasons of future versions.
func hasRetryDelay(err error) bool {
	return slices.ContainsFunc(status.Convert(err).Details(), func(detail any) bool {
		_, ok := detail.(*errdetails.RetryInfo)
		return ok
	})
}

// triesAgain tells whether to retry a failed call on another node. If the error is not from a node, the call may have
// taken effect, so only an idempotent call is retried.
func triesAgain(err error, harmless bool) bool {
	if info := Info(err); info != nil {
		return hasRetryDelay(err) || slices.Contains(askAnother, info.Reason)
	}
	return harmless
}

// With these reasons no node will ever accept the request. All other errors may be temporary, because tokens,
// permissions and versions change.
var wrongRequest = []string{"INVALID_ARGUMENT", "SESSION_LOST"}

// isOver tells whether a watch, a subscription or a registration has failed permanently: its request is invalid, or the
// node closed the stream because the instance was deregistered.
func isOver(err error) bool {
	info := Info(err)
	return errors.Is(err, io.EOF) || info != nil && slices.Contains(wrongRequest, info.Reason)
}

// --- the nodes ---

// Node is one node of the cluster, with the stubs of its services.
type Node struct {
	Address string
	KV      gossipv1.KeyValueServiceClient
	Counter gossipv1.CounterServiceClient
	Set     gossipv1.SetServiceClient
	Event   gossipv1.EventServiceClient
	Cluster gossipv1.ClusterServiceClient
	Service gossipv1.DiscoveryServiceClient
	conn    *grpc.ClientConn
}

// Cluster knows several nodes. It calls one of them, and fails over to the next.
type Cluster struct {
	Nodes    []*Node
	name     *clusterName
	mu       sync.Mutex
	current  int
	answered atomic.Bool // whether the current node has responded
}

// clusterName is the cluster name from the first stream. It is sent with later calls, so that a foreign cluster at the
// same address rejects them.
type clusterName struct{ known atomic.Pointer[string] }

func (n *clusterName) learn(stream grpc.ClientStream) {
	if header, _ := stream.Header(); len(header["gossip-cluster"]) > 0 {
		n.known.CompareAndSwap(nil, &header["gossip-cluster"][0])
	}
}

func (n *clusterName) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	if name := n.known.Load(); name != nil {
		return map[string]string{"gossip-cluster": *name}, nil
	}
	return nil, nil
}

func (n *clusterName) RequireTransportSecurity() bool { return false }

// bearer is a token that is sent with each call.
type bearer string

func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + string(b)}, nil
}

func (b bearer) RequireTransportSecurity() bool { return true }

// secured is TLS if GOSSIP_TLS_CA names a CA certificate, with the token of GOSSIP_TOKEN.
func secured() ([]grpc.DialOption, error) {
	ca, token := os.Getenv("GOSSIP_TLS_CA"), os.Getenv("GOSSIP_TOKEN")
	if ca == "" {
		return []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}, nil
	}
	// With a cluster key, every node's certificate has the name gossip-grpc. A proxy's certificate has its own name.
	trusted, err := credentials.NewClientTLSFromFile(ca, cmp.Or(os.Getenv("GOSSIP_TLS_NAME"), "gossip-grpc"))
	options := []grpc.DialOption{grpc.WithTransportCredentials(trusted)}
	if token != "" {
		options = append(options, grpc.WithPerRPCCredentials(bearer(token)))
	}
	return options, err
}

// Dial makes a client of the nodes at these addresses. It connects when it is first used. A layer wraps the connection
// for the stubs: pass Pipelined, from pipeline.go, if there are many concurrent calls.
func Dial(addresses []string, layers ...func(grpc.ClientConnInterface) grpc.ClientConnInterface) (*Cluster, error) {
	options, err := secured()
	if err != nil {
		return nil, err
	}
	cluster := &Cluster{name: &clusterName{}}
	options = append(options,
		grpc.WithPerRPCCredentials(cluster.name),
		// Otherwise gRPC goes through the proxy of HTTPS_PROXY.
		grpc.WithNoProxy(),
		// gRPC's default backoff delays a reconnect by up to two minutes.
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: 2 * time.Second,
		}),
		// A watch can be idle for hours, so keepalive pings detect a dead host. Servers and proxies may close a connection
		// that pings more often.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
	)
	for _, address := range addresses {
		conn, err := grpc.NewClient("passthrough:///"+address, options...)
		if err != nil {
			return nil, err
		}
		var calls grpc.ClientConnInterface = conn
		for _, layer := range layers {
			calls = layer(calls)
		}
		cluster.Nodes = append(cluster.Nodes, &Node{
			Address: address,
			KV:      gossipv1.NewKeyValueServiceClient(calls),
			Counter: gossipv1.NewCounterServiceClient(calls),
			Set:     gossipv1.NewSetServiceClient(calls),
			Event:   gossipv1.NewEventServiceClient(calls),
			Cluster: gossipv1.NewClusterServiceClient(calls),
			Service: gossipv1.NewDiscoveryServiceClient(calls),
			conn:    conn,
		})
	}
	return cluster, nil
}

// StartingAt is a client with the same nodes and connections that calls another node first.
func (c *Cluster) StartingAt(index int) *Cluster {
	return &Cluster{Nodes: c.Nodes, name: c.name, current: index % len(c.Nodes)}
}

// Close closes all connections.
func (c *Cluster) Close() {
	for _, node := range c.Nodes {
		_ = node.conn.Close()
	}
}

// Current is the node that currently receives calls.
func (c *Cluster) Current() *Node {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.Nodes[c.current]
}

// leave fails over from a node, unless another caller has done so already.
func (c *Cluster) leave(failed *Node) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.Nodes[c.current] == failed {
		c.current = (c.current + 1) % len(c.Nodes)
		c.answered.Store(false)
	}
}

// Call makes an idempotent call, and retries it on other nodes after retryable errors. Idempotent calls are reads; Add
// of a counter and Publish, if they have a request_id that stays the same; and writes of keys that have no other
// writer.
func Call[T any](ctx context.Context, c *Cluster, call func(context.Context, *Node) (T, error)) (T, error) {
	return callAll(ctx, c, true, call)
}

// CallOnce makes a write that is not idempotent. After an error without Info, it may or may not have taken effect.
func CallOnce[T any](ctx context.Context, c *Cluster, call func(context.Context, *Node) (T, error)) (T, error) {
	if !c.answered.Load() { // find a live node with a read
		if _, err := Call(ctx, c, getStatus); err != nil {
			return *new(T), err
		}
	}
	return callAll(ctx, c, false, call)
}

func getStatus(ctx context.Context, node *Node) (*gossipv1.ClusterServiceGetStatusResponse, error) {
	return node.Cluster.GetStatus(ctx, &gossipv1.ClusterServiceGetStatusRequest{})
}

func callAll[T any](ctx context.Context, c *Cluster, harmless bool, call func(context.Context, *Node) (T, error)) (T, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	for attempt := 1; ; attempt++ {
		node := c.Current()
		answer, err := ask(ctx, node, call)
		if err == nil {
			c.answered.Store(true)
			return answer, nil
		}
		again := triesAgain(err, harmless)
		if again || Info(err) == nil {
			c.leave(node)
		}
		if !again || attempt%len(c.Nodes) == 0 && !rest(ctx, attempt/len(c.Nodes)) {
			return answer, err
		}
	}
}

func ask[T any](ctx context.Context, node *Node, call func(context.Context, *Node) (T, error)) (T, error) {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	return call(ctx, node)
}

// rest backs off with jitter, so that clients do not all reconnect to a recovered node at once. It is false if there is
// no time left.
func rest(ctx context.Context, failures int) bool {
	wait := min(pause<<(min(failures, 10)-1), maxPause)
	select {
	case <-ctx.Done():
		return false
	case <-time.After(wait/2 + rand.N(wait)):
		return true
	}
}

// --- long-lived streams ---

// Watch yields a snapshot of the keys under a prefix, and then every change.
func (c *Cluster) Watch(ctx context.Context, prefix, token string, session *Session) iter.Seq2[*gossipv1.KeyValueServiceWatchResponse, error] {
	return follow(ctx, c, &Lasting{name: "watch of " + prefix}, token, func(ctx context.Context, node *Node, token string) (grpc.ServerStreamingClient[gossipv1.KeyValueServiceWatchResponse], error) {
		return node.KV.Watch(ctx, &gossipv1.KeyValueServiceWatchRequest{
			Prefix: prefix, ResumeToken: token, Session: session.Token(),
		})
	})
}

// Subscribe yields the events of some topics from now on, or from a resume token.
func (c *Cluster) Subscribe(ctx context.Context, topics []string, token string) iter.Seq2[*gossipv1.EventServiceSubscribeResponse, error] {
	return follow(ctx, c, &Lasting{name: "subscription"}, token, func(ctx context.Context, node *Node, token string) (grpc.ServerStreamingClient[gossipv1.EventServiceSubscribeResponse], error) {
		return node.Event.Subscribe(ctx, &gossipv1.EventServiceSubscribeRequest{Topics: topics, ResumeToken: token})
	})
}

// Register keeps an instance of a service registered until ctx ends, at whichever node can be reached. It returns at once.
func (c *Cluster) Register(ctx context.Context, instance *gossipv1.Registration) *Lasting {
	registration := &Lasting{name: "registration of " + instance.Service}
	registration.waitsFor(errors.New("no node has answered yet"))
	held := follow(ctx, c, registration, "", func(ctx context.Context, node *Node, _ string) (grpc.ServerStreamingClient[gossipv1.DiscoveryServiceHoldResponse], error) {
		return node.Service.Hold(ctx, &gossipv1.DiscoveryServiceHoldRequest{Registration: instance})
	})
	go func() {
		for _, err := range held {
			if err != nil && ctx.Err() == nil {
				log.Printf("the %s has ended: %v", registration.name, err)
			}
		}
	}()
	return registration
}

// Lasting is a watch, a subscription or a registration.
type Lasting struct {
	name    string
	problem atomic.Pointer[error]
}

// Problem is the reason why it is not connected; nil if it is.
func (l *Lasting) Problem() error {
	if problem := l.problem.Load(); problem != nil {
		return *problem
	}
	return nil
}

func (l *Lasting) waitsFor(problem error) { l.problem.Store(&problem) }

// neverSilent asks for an empty response after 20 idle seconds, because proxies close idle streams.
func neverSilent(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "gossip-max-silence", "20")
}

// follow is a stream that reconnects and resumes after every error that is not permanent. The same node resumes without
// loss or duplicates; another node sends RESET and a new snapshot. Breaking out of the loop ends it; the ResumeToken of
// a response can resume it later.
func follow[T any](
	ctx context.Context, c *Cluster, lasting *Lasting, token string,
	begin func(context.Context, *Node, string) (grpc.ServerStreamingClient[T], error),
) iter.Seq2[*T, error] {
	return func(yield func(*T, error) bool) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		for failures := 0; ; {
			node := c.Current()
			var first time.Time // the time of the node's first response
			stream, err := begin(neverSilent(ctx), node, token)
			for err == nil {
				var told *T
				if told, err = stream.Recv(); err == nil && proto.Size(any(told).(proto.Message)) > 0 {
					if first.IsZero() {
						c.name.learn(stream)
						first = time.Now()
						lasting.problem.Store(nil)
					}
					if resumable, ok := any(told).(interface{ GetResumeToken() string }); ok && resumable.GetResumeToken() != "" {
						token = resumable.GetResumeToken()
					}
					if !yield(told, nil) {
						return
					}
				}
			}
			if info := Info(err); info != nil && info.Reason == "SLOW_WATCHER" {
				token = info.Metadata["resume_token"]
				continue
			}
			if ctx.Err() != nil || isOver(err) {
				lasting.waitsFor(err)
				yield(nil, err)
				return
			}
			c.leave(node)
			if !first.IsZero() && time.Since(first) > steady {
				failures = 0
			}
			if failures++; failures%len(c.Nodes) > 0 {
				continue
			}
			lasting.waitsFor(err)
			if failures == len(c.Nodes) {
				log.Printf("the %s waits for a node: %v", lasting.name, err)
			}
			if !rest(ctx, failures/len(c.Nodes)) {
				yield(nil, err)
				return
			}
		}
	}
}
