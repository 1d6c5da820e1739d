package gossip_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

type heartbeat = gossipv1.ClusterServiceWatchNodeResponse

// fakeNode sends scripted heartbeats and rejections, and records the calls that it gets.
type fakeNode struct {
	address string
	mu      sync.Mutex
	beat    *heartbeat
	rejects map[string]error // by the end of the method's name
	calls   []*fakeCall
	// beforeResponse may delay the first response of a call.
	beforeResponse func(method string)
}

type fakeCall struct {
	method  string
	pairs   metadata.MD
	request []byte
	ctx     context.Context
}

func startFake(t *testing.T, id string, options ...grpc.ServerOption) *fakeNode {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	n := &fakeNode{address: listener.Addr().String(), rejects: map[string]error{}, beat: &heartbeat{
		NodeId: id, IsReady: true, SyncStatus: gossipv1.SyncStatus_SYNC_STATUS_IN_SYNC,
		Timeout: durationpb.New(waitTimeout), Clients: 10, FreeWatchSlots: 100,
	}}
	server := grpc.NewServer(append(options, grpc.UnknownServiceHandler(n.serve))...)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return n
}

func (n *fakeNode) change(change func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	change()
}

func (n *fakeNode) serve(_ any, stream grpc.ServerStream) (err error) {
	ctx, request := stream.Context(), new(emptypb.Empty)
	method, _ := grpc.Method(ctx)
	pairs, _ := metadata.FromIncomingContext(ctx)
	if err := stream.RecvMsg(request); err != nil {
		return err
	}
	method = strings.TrimPrefix(method, "/gossip.v1.")
	var beforeResponse func(string)
	n.change(func() {
		beforeResponse = n.beforeResponse
		n.calls, err = append(n.calls, &fakeCall{method, pairs, must(proto.Marshal(request)), ctx}), n.rejects[method]
	})
	if beforeResponse != nil {
		beforeResponse(method)
	}
	for ; err == nil && method == watchNode; time.Sleep(20 * time.Millisecond) {
		n.change(func() { err = stream.SendMsg(n.beat) })
	}
	if err == nil {
		if err = stream.SendMsg(new(emptypb.Empty)); method == hold || strings.HasSuffix(method, "/Watch") {
			<-ctx.Done()
		}
	}
	return err
}

const watchNode, hold, get = "ClusterService/WatchNode", "DiscoveryService/Hold", "KeyValueService/Get"

func (n *fakeNode) list(method string) (calls []*fakeCall) {
	n.change(func() {
		calls = slices.DeleteFunc(slices.Clone(n.calls), func(c *fakeCall) bool { return c.method != method })
	})
	return calls
}

func rejection(code codes.Code, reason string, delay time.Duration) error {
	failure := must(status.New(code, "no").WithDetails(&errdetails.ErrorInfo{Domain: "gossip-grpc", Reason: reason}))
	if delay > 0 {
		failure = must(failure.WithDetails(&errdetails.RetryInfo{RetryDelay: durationpb.New(delay)}))
	}
	return failure.Err()
}

func read(ctx context.Context, client *gossip.Client) error {
	_, err := client.KV.Get(ctx, &gossipv1.KeyValueServiceGetRequest{Key: "key"})
	return err
}

func TestWatchesAskForBatchesAndDeltasAndEveryCallHasTheClientsName(t *testing.T) {
	t.Parallel()
	n := startFake(t, "a")
	client, _ := connectWithLog(t, gossip.Config{Addresses: []string{n.address}, Name: "caisse é"})
	go client.WatchPrefix(t.Context(), "")(func(*gossipv1.KeyValueServiceWatchResponse, error) bool { return true })
	go client.WatchService(t.Context(), "shop")(func([]*gossipv1.Instance, error) bool { return true })
	eventually(t, func() bool { return len(n.list("KeyValueService/Watch"))*len(n.list("DiscoveryService/Watch")) > 0 })
	keys, instances := new(gossipv1.KeyValueServiceWatchRequest), new(gossipv1.DiscoveryServiceWatchRequest)
	must(0, proto.Unmarshal(n.list("KeyValueService/Watch")[0].request, keys))
	must(0, proto.Unmarshal(n.list("DiscoveryService/Watch")[0].request, instances))
	if !keys.AllowBatches || !instances.AllowDeltas {
		t.Error(keys, instances)
	}
	must(0, read(bounded(t), connect(t, n.address)))
	for method, name := range map[string]string{watchNode: "caisse é", get: "gossip.test@" + must(os.Hostname())} {
		fields := must(url.ParseQuery(n.list(method)[0].pairs["gossip-client"][0]))
		if fields.Get("name") != name || !strings.HasPrefix(fields.Get("library"), "gossip-grpc-go/") {
			t.Error(method, fields)
		}
	}
}

func TestClientLeavesANodeThatCannotWriteOnlyForOneThatCan(t *testing.T) {
	t.Parallel()
	a, b := startFake(t, "a"), startFake(t, "b")
	client, hasLogged := connectWithLog(t, gossip.Config{Addresses: []string{a.address, b.address}})
	must(0, read(bounded(t), client))
	for _, n := range []*fakeNode{b, a} {
		n.change(func() { n.beat.DiskProblem, n.beat.IsReady = "full", false })
	}
	eventually(t, func() bool { return hasLogged("cannot write to its disk") })
	if must(0, read(bounded(t), client)); hasLogged("failing over") {
		t.Fatal("the client has moved to a full disk")
	}
	b.change(func() { b.beat.DiskProblem, b.beat.IsReady = "", true })
	eventually(t, func() bool { return len(b.list(get)) > 0 || read(bounded(t), client) != nil })
}

func TestClientRebalancesOnlyWithoutStateAndIfTheOtherNodeAcceptsItsStreams(t *testing.T) {
	t.Parallel()
	for _, obstacle := range []string{"", "renewal", "node-bound value", hold, "KeyValueService/Watch"} {
		t.Run(obstacle, func(t *testing.T) {
			a, b := startFake(t, "a"), startFake(t, "b")
			b.change(func() {
				b.beat.Clients, b.rejects[obstacle] = 1, rejection(codes.PermissionDenied, "PERMISSION_DENIED", 0)
			})
			balancer := startService(t, &node{Address: a.address})
			client, hasLogged := connectWithLog(t, gossip.Config{Addresses: []string{balancer.address}, RegisterWait: waitTimeout})
			must(0, client.Register(t.Context(), &gossip.Registration{Service: "shop", Port: 1}))
			go client.WatchPrefix(t.Context(), "")(func(*gossipv1.KeyValueServiceWatchResponse, error) bool { return true })
			eventually(t, func() bool { return len(a.list("KeyValueService/Watch")) > 0 })
			must(client.KV.Put(bounded(t), &gossipv1.KeyValueServicePutRequest{NodeBound: obstacle == "node-bound value"}))
			if obstacle == "renewal" {
				must(client.Discovery.Register(bounded(t), &gossipv1.DiscoveryServiceRegisterRequest{}))
			}
			balancer.setNodes(&node{Address: b.address})
			a.change(func() { a.beat.ShouldRebalance = true })
			switch obstacle {
			case "":
				eventually(t, func() bool { return read(bounded(t), client) == nil && len(b.list(get)) > 0 })
				return
			case "renewal", "node-bound value":
				time.Sleep(500 * time.Millisecond) // 25 requests to rebalance
			default:
				eventually(t, func() bool { return hasLogged("has rejected a stream") || len(b.list(obstacle)) > 1 })
			}
			if must(0, read(bounded(t), client)); len(b.list(get)) > 0 || a.list(hold)[0].ctx.Err() != nil {
				t.Fatal("the client has moved")
			}
		})
	}
}

func TestATrialKeepsTheInstanceRegisteredAtASlowNodeWhileTheOldOneStops(t *testing.T) {
	t.Parallel()
	for name, promptHolds := range map[string]int{"the trial is late": 0, "the registration is late": 1} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a, b := startFake(t, "a"), startFake(t, "b")
			slowness, speedUp := context.WithCancel(t.Context())
			defer speedUp()
			b.change(func() {
				b.beat.Clients, b.beforeResponse = 1, func(method string) {
					if method == hold && len(b.list(hold)) > promptHolds {
						a.change(func() { a.beat.IsReady = false })
						<-slowness.Done()
					}
				}
			})
			balancer := startService(t, &node{Address: a.address})
			must(0, connect(t, balancer.address).Register(t.Context(), &gossip.Registration{Service: "shop", Port: 1}))
			balancer.setNodes(&node{Address: b.address})
			a.change(func() { a.beat.ShouldRebalance = true })
			eventually(t, func() bool { return len(b.list(hold)) > 1 })
			trial := b.list(hold)[0].ctx
			select {
			case <-trial.Done():
				t.Fatal("the trial has ended before the node accepted the registration")
			case <-time.After(6 * time.Second): // longer than two calls overlap
			}
			speedUp()
			eventually(t, func() bool { return trial.Err() != nil })
		})
	}
}

func TestAnUnansweredRegistrationStaysOpenUntilAnotherNodeAcceptsIt(t *testing.T) {
	t.Parallel()
	a, b := startFake(t, "a"), startFake(t, "b")
	slowness, speedUp := context.WithCancel(t.Context())
	defer speedUp()
	for n, delay := range map[*fakeNode]context.Context{a: t.Context(), b: slowness} {
		n.change(func() {
			n.beforeResponse = func(method string) {
				if method == hold {
					<-delay.Done()
				}
			}
		})
	}
	balancer := startService(t, &node{Address: a.address})
	go connect(t, balancer.address).Register(t.Context(), &gossip.Registration{Service: "shop", Port: 1})
	eventually(t, func() bool { return len(a.list(hold)) > 0 })
	balancer.setNodes(&node{Address: b.address})
	a.change(func() { a.beat.IsReady = false })
	eventually(t, func() bool { return len(b.list(hold)) > 0 })
	unanswered := a.list(hold)[0].ctx
	select {
	case <-unanswered.Done():
		t.Fatal("the call has ended, although its node may hold the only record of the instance")
	case <-time.After(time.Second):
	}
	speedUp()
	eventually(t, func() bool { return unanswered.Err() != nil })
}

func TestAFullQueuePausesAllCallsAndCausesNoFailover(t *testing.T) {
	t.Parallel()
	a, b := startFake(t, "a"), startFake(t, "b")
	client := connect(t, a.address, b.address)
	must(0, read(bounded(t), client))
	a.change(func() { a.rejects[get] = rejection(codes.ResourceExhausted, "QUEUE_LIMIT", time.Hour) })
	for rejected := 0; rejected < 5; {
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		if err := read(ctx, client); gossip.Reason(err) == "QUEUE_LIMIT" {
			rejected++
		} else if err == nil {
			t.Fatal("the client has moved")
		}
		cancel()
	}
	if len(a.list(get)) > 3 { // a loaded machine may let a call time out before its rejection arrives
		t.Fatal("the node got", len(a.list(get)), "calls")
	}
}

func TestRejectedCredentialsAreProbedByOneCallAtATime(t *testing.T) {
	t.Parallel()
	n := startFake(t, "a")
	client := connect(t, n.address)
	n.change(func() { n.rejects[get] = rejection(codes.Unauthenticated, "UNAUTHENTICATED", 0) })
	var loops sync.WaitGroup
	var failures atomic.Int64
	for range 50 {
		loops.Go(func() {
			for gossip.Reason(read(bounded(t), client)) == "UNAUTHENTICATED" {
				failures.Add(1)
			}
		})
	}
	eventually(t, func() bool { return failures.Load() >= 250 })
	if sent := len(n.list(get)); sent > 100 {
		t.Error("the node got", sent, "calls")
	}
	n.change(func() { delete(n.rejects, get) })
	loops.Wait()
}

func TestRegistrationMovesToANewTokenAndANewAuthority(t *testing.T) {
	var served atomic.Pointer[tls.Certificate]
	ca, token := filepath.Join(t.TempDir(), "ca"), filepath.Join(t.TempDir(), "token")
	rotate := func(name string) {
		key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
		template := &x509.Certificate{DNSNames: []string{"gossip-grpc"}, NotAfter: time.Now().Add(time.Hour)}
		der := must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))
		served.Store(&tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key})
		must(0, os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600))
		must(0, os.WriteFile(token, []byte(name+"\n"), 0o600))
	}
	rotate("old")
	n := startFake(t, "a", grpc.Creds(credentials.NewTLS(&tls.Config{
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return served.Load(), nil },
	})))
	t.Setenv("GOSSIP_TLS_CA", ca)
	t.Setenv("GOSSIP_TOKEN_FILE", token)
	client := must(gossip.Connect(n.address))
	defer client.Close()
	must(0, client.Register(t.Context(), &gossip.Registration{Service: "shop", Port: 1}))
	eventually(t, func() bool { return len(n.list(hold)) > 0 })
	rotate("new")
	eventually(t, func() bool {
		hasLapsed := !slices.ContainsFunc(n.list(hold), func(c *fakeCall) bool { return c.ctx.Err() == nil })
		if hasLapsed {
			t.Fatal("the registration has lapsed")
		}
		return slices.ContainsFunc(n.list(hold), func(c *fakeCall) bool { return c.pairs["authorization"][0] == "Bearer new" })
	})
}
