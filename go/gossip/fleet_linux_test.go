package gossip_test

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

// service passes each connection to a random node, healthy or not, like a Kubernetes Service with stale endpoints.
type service struct {
	address     string
	nodes       atomic.Pointer[[]*node]
	connections atomic.Int64
}

func (s *service) setNodes(nodes ...*node) { s.nodes.Store(&nodes) }

func startService(t *testing.T, nodes ...*node) *service {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { listener.Close() })
	s := &service{address: listener.Addr().String()}
	s.setNodes(nodes...)
	forward := func(to, from net.Conn) { _, _ = io.Copy(to, from); to.Close() }
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			s.connections.Add(1)
			nodes := *s.nodes.Load()
			if server, err := net.Dial("tcp", nodes[rand.N(len(nodes))].Address); err == nil {
				go forward(server, client)
				go forward(client, server)
			} else {
				client.Close()
			}
		}
	}()
	return s
}

// pod registers an instance, and follows the flags and the instances of all pods.
type pod struct {
	lastFlag  atomic.Value
	instances atomic.Pointer[[]*gossipv1.Instance]
	loss      atomic.Pointer[string] // describes the first instance that has vanished
}

func startPod(t *testing.T, address string, port int) *pod {
	client := must(gossip.New(gossip.Config{Addresses: []string{address}, Logger: slog.New(slog.DiscardHandler)}))
	t.Cleanup(client.Close)
	p := &pod{}
	p.instances.Store(new([]*gossipv1.Instance))
	must(0, client.Register(t.Context(), &gossip.Registration{Service: "shop", Address: "192.0.2.1", Port: uint32(port)}))
	go func() {
		for event := range client.WatchPrefix(t.Context(), "flags/") {
			if event.GetKey() != "" {
				p.lastFlag.Store(event.Key)
			}
		}
	}()
	go func() {
		for instances := range client.WatchService(t.Context(), "shop") {
			for _, known := range *p.instances.Swap(&instances) {
				if !slices.ContainsFunc(instances, func(one *gossipv1.Instance) bool { return one.Port == known.Port }) {
					p.loss.CompareAndSwap(nil, new(fmt.Sprintf("at %s, pod %d has lost %v", time.Now().Format(time.StampMilli), port, known)))
				}
			}
		}
	}()
	return p
}

func (p *pod) countAt(n *node) (count int) {
	for _, instance := range *p.instances.Load() {
		if instance.NodeId == n.ID {
			count++
		}
	}
	return count
}

func TestFleetBehindOneAddressSpreadsOutAndLosesNoInstanceWithItsNodes(t *testing.T) {
	t.Parallel()
	nodes, _ := startCluster(t, 4)
	balancer, pods := startService(t, nodes[0]), make([]*pod, 60)
	for i := range pods {
		pods[i] = startPod(t, balancer.address, 1+i)
	}
	awaitAll := func(condition func(*pod) bool) {
		t.Helper()
		eventually(t, func() bool { return !slices.ContainsFunc(pods, func(p *pod) bool { return !condition(p) }) })
	}
	awaitAll(func(p *pod) bool { return p.countAt(nodes[0]) == len(pods) })
	balancer.setNodes(nodes...)
	awaitAll(func(p *pod) bool { return p.countAt(nodes[0]) < len(pods)*5/6 })

	operator, flag := connect(t, nodes[3].Address), "flags/"
	for i, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGSTOP, syscall.SIGKILL} {
		t.Logf("at %s, %s gets the signal %q", time.Now().Format(time.StampMilli), nodes[i].ID, signal)
		must(0, nodes[i].Process.Signal(signal))
		flag += "x"
		put(t, operator, flag)
		awaitAll(func(p *pod) bool { return p.lastFlag.Load() == flag && p.countAt(nodes[i]) == 0 })
		for _, p := range pods {
			if loss := p.loss.Load(); loss != nil {
				t.Fatal(*loss)
			}
		}
		balancer.setNodes(nodes[i+1:]...)
	}
}

func TestStreamsAndAnswersSurviveTheConnectionAgeBehindOneAddress(t *testing.T) {
	t.Parallel()
	a := startNode(t, "a", withSetting(t, "max_connection_age = 3"))
	b := startNode(t, "b", withSetting(t, "max_connection_age = 3"), "--join", a.Peer)
	operator, balancer := connect(t, b.Address), startService(t, a)
	put(t, operator, "ready")
	p, client := startPod(t, balancer.address, 1), connect(t, balancer.address)
	stubWatch := must(client.KV.Watch(bounded(t), &gossipv1.KeyValueServiceWatchRequest{Prefix: "flags/"}))
	go client.Respond(t.Context(), "ping", func(context.Context, []byte) ([]byte, error) { return nil, nil })
	isAnswered := func() bool {
		return must(operator.Ask(bounded(t), &gossip.Query{Name: "ping"}, nil, gossip.OnNodes("a"))).OK
	}
	eventually(t, func() bool { return p.countAt(a) == 1 && isAnswered() })
	balancer.setNodes(b)
	before := balancer.connections.Load()
	eventually(t, func() bool {
		if !isAnswered() {
			t.Fatal("an answer was lost")
		}
		return p.countAt(b) == 1 && balancer.connections.Load() > before+10
	})
	put(t, operator, "flags/a")
	for must(stubWatch.Recv()).Key != "flags/a" {
	}
	if p.loss.Load() != nil {
		t.Fatal("the registration has lapsed")
	}
}

func TestClientLeavesAFullNodeOnlyForOneWithRoom(t *testing.T) {
	t.Parallel()
	full, alsoFull := startNode(t, "a", withSetting(t, "max_watchers = 0")), startNode(t, "b", withSetting(t, "max_watchers = 0"))
	spare := freeAddress("127.0.60.1")
	client, hasLogged := connectWithLog(t, gossip.Config{Addresses: []string{full.Address, alsoFull.Address, spare}})
	var isServed atomic.Bool
	go func() {
		for _, err := range client.WatchPrefix(t.Context(), "") {
			isServed.Store(err == nil)
		}
	}()
	eventually(t, func() bool { return hasLogged("max_watchers") })
	startNode(t, "c", "--client-listen", spare)
	if eventually(t, isServed.Load); hasLogged("to=" + alsoFull.Address) {
		t.Fatal("the client has moved to a node that is just as full")
	}
}
