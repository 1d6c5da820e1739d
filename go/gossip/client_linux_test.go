package gossip_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

func TestRegistrationDoesNotLapseAtAHungNode(t *testing.T) {
	t.Parallel()
	nodes, client := startCluster(t, 3)
	observer := connect(t, nodes[2].Address)
	registered, deregister := context.WithCancel(bounded(t))
	defer deregister()
	must(0, client.Register(registered, &gossip.Registration{Service: "shop", Port: 1}))
	// This instance cannot move, so its disappearance shows that the cluster has declared the node dead.
	must(0, connect(t, nodes[0].Address).Register(bounded(t), &gossip.Registration{Service: "shop", Port: 2}))
	var hungAt time.Time
	for instances, err := range observer.WatchService(bounded(t), "shop") {
		switch count := len(must(instances, err)); {
		case hungAt.IsZero():
			if count == 2 {
				must(0, nodes[0].Process.Signal(syscall.SIGSTOP))
				hungAt = time.Now()
			}
		case count == 2:
			t.Log("moved after", time.Since(hungAt))
		case count == 1 && instances[0].Port == 1:
			t.Log("the node is dead after", time.Since(hungAt))
			deregister()
		case registered.Err() == nil:
			t.Fatal("the registration has lapsed")
		default:
			return
		}
	}
	t.Fatal("the watch has timed out")
}

func TestServiceStartsDuringAnOutageAndRegistersLater(t *testing.T) {
	t.Parallel()
	address := freeAddress("127.0.54.1")
	client, hasLogged := connectWithLog(t, gossip.Config{Addresses: []string{address}})
	must(0, client.Register(bounded(t), &gossip.Registration{Service: "shop", Port: 1}))
	must(0, client.Register(bounded(t), &gossip.Registration{Service: "portless"}))
	awaitInstance(t, startNode(t, "a", "--client-listen", address), "shop")
	eventually(t, func() bool { return hasLogged("portless was rejected") && hasLogged("available again") })
}

func TestNewConnectionToTheSameAddressIsNoFailover(t *testing.T) {
	t.Parallel()
	address := freeAddress("127.0.56.7")
	n := startNode(t, "a", "--client-listen", address)
	client, hasLogged := connectWithLog(t, gossip.Config{Addresses: []string{address}, RegisterWait: waitTimeout})
	must(0, client.Register(bounded(t), &gossip.Registration{Service: "shop", Port: 1}))
	kill(n.Cmd)
	awaitInstance(t, startNode(t, "a", "--client-listen", address), "shop")
	eventually(t, func() bool { return hasLogged("reconnected") || hasLogged("failing over") })
	if hasLogged("failing over") {
		t.Fatal("the client has logged a failover")
	}
}

func TestClientLeavesAPartitionedNodeOnceABetterOneExists(t *testing.T) {
	t.Setenv("GOSSIP_BOOTSTRAP_WINDOW", "0.1")
	t.Setenv("GOSSIP_BOOTSTRAP_ALONE", "on")
	alone := startNode(t, "alone", "--join", freeAddress("127.0.55.1"))
	address := freeAddress("127.0.55.2")
	client, hasLogged := connectWithLog(t, gossip.Config{Addresses: []string{alone.Address, address}})
	must(0, client.Register(bounded(t), &gossip.Registration{Service: "shop", Port: 1}))
	eventually(t, func() bool { return hasLogged("partitioned") })
	put(t, client, "old")
	for event, err := range client.WatchPrefix(bounded(t), "") {
		switch must(event, err).Key {
		case "old":
			awaitInstance(t, startNode(t, "better", "--client-listen", address), "shop")
			put(t, connect(t, address), "new")
		case "new":
			if has(t, client, "old") {
				t.Fatal("calls still go to the partitioned node")
			}
			return
		}
	}
	t.Fatal("the watch has not moved")
}

func TestWatchAndCallsFailOver(t *testing.T) {
	t.Parallel()
	for _, signal := range []syscall.Signal{syscall.SIGKILL, syscall.SIGTERM, syscall.SIGSTOP} {
		t.Run(signal.String(), func(t *testing.T) {
			nodes, client := startCluster(t, 2)
			put(t, client, "flags/a")
			other := connect(t, nodes[1].Address)
			eventually(t, func() bool { return has(t, other, "flags/a") })
			next, stop := iter.Pull2(client.WatchPrefix(bounded(t), "flags/"))
			defer stop()
			expect := func(events ...string) {
				for _, want := range events {
					event, err, _ := next()
					if got := fmt.Sprint(event.GetKind(), ":", event.GetKey()); got != "KEY_VALUE_EVENT_KIND_"+want {
						t.Fatalf("got %s (%v), want %s", got, err, want)
					}
				}
			}
			expect("SNAPSHOT:flags/a", "CURRENT:")
			must(0, nodes[0].Process.Signal(signal))
			if !has(t, client, "flags/a") {
				t.Fatal("the key is missing")
			}
			expect("RESET:", "SNAPSHOT:flags/a", "CURRENT:")
			put(t, client, "flags/b")
			expect("PUT:flags/b")
		})
	}
}

func TestAnAbandonedLoopFreesItsStream(t *testing.T) {
	t.Parallel()
	client := connect(t, startNode(t, "a").Address)
	countFreeSlots := func() int {
		ctx, cancel := context.WithCancel(bounded(t))
		defer cancel()
		return int(must(must(client.Cluster.WatchNode(ctx, &gossipv1.ClusterServiceWatchNodeRequest{})).Recv()).FreeWatchSlots)
	}
	before := countFreeSlots()
	for _, leave := range []func(){func() {}, func() { panic(errAbandoned) }} {
		body := func() {
			eventually(t, func() bool { return countFreeSlots() == before-1 })
			leave()
		}
		// The context has no deadline, which would free the streams too.
		abandon(client.WatchPrefix(t.Context(), "idle"), body)
		abandon(client.WatchService(t.Context(), "idle"), body)
		abandon(client.Subscribe(t.Context(), "idle"), body)
		eventually(t, func() bool { return countFreeSlots() == before })
	}
}

var errAbandoned = errors.New("of the application")

// abandon leaves a loop at its first item, with a break unless body panics.
func abandon[T any](items iter.Seq2[T, error], body func()) {
	defer func() {
		if cause := recover(); cause != nil && cause != errAbandoned {
			panic(cause)
		}
	}()
	for item, err := range items {
		must(item, err)
		body()
		break
	}
}

func TestWriteInDoubtIsNotRepeated(t *testing.T) {
	t.Parallel()
	nodes, client := startCluster(t, 2)
	nodes[0].hang()
	if _, err := client.KV.Put(bounded(t), putRequest("once")); err == nil || has(t, client, "once") {
		t.Fatal("the write was repeated at another node")
	}
}

func TestIncrementInDoubtIsRepeated(t *testing.T) {
	t.Parallel()
	nodes, client := startCluster(t, 2)
	nodes[0].hang()
	request := &gossipv1.CounterServiceAddRequest{Key: "visits", Amount: 1}
	for want := int64(1); want <= 2; want++ {
		if got := must(client.Counter.Add(bounded(t), request)).Counter.GetValue(); got != want {
			t.Errorf("the counter is %d, want %d", got, want)
		}
	}
}

func TestClientDoesNotFailOverToAnotherCluster(t *testing.T) {
	t.Parallel()
	own, foreign := startNode(t, "a"), startNode(t, "b", "--cluster", "other")
	client := connect(t, own.Address, foreign.Address)
	put(t, client, "key")
	if client.Address() == foreign.Address {
		own = foreign
	}
	kill(own.Cmd)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	if _, err := client.Cluster.GetStatus(ctx, &gossipv1.ClusterServiceGetStatusRequest{}); err == nil || client.Address() != own.Address {
		t.Fatal("the client has moved to", client.Address())
	}
}

func TestSRVNameIsResolvedAgain(t *testing.T) {
	t.Parallel()
	nodes, _ := startCluster(t, 2)
	// No other test uses this address, so the port stays free.
	probe := must(net.Listen("tcp", "127.0.53.1:0"))
	server := probe.Addr().(*net.TCPAddr)
	probe.Close()
	client := connect(t, fmt.Sprintf("srv://%s/_gossip._tcp.test.", server))
	for _, n := range nodes {
		_, port, _ := net.SplitHostPort(n.Address)
		dns := exec.Command("dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/test/",
			"--bind-interfaces", "--listen-address=127.0.53.1", fmt.Sprint("--port=", server.Port),
			"--host-record=node.test,127.0.0.1", "--srv-host=_gossip._tcp.test,node.test,"+port)
		start(t, dns)
		if !has(t, client, "ready") || client.Address() != n.Address {
			t.Fatalf("the client is at %s, want %s", client.Address(), n.Address)
		}
		kill(dns)
		kill(n.Cmd)
	}
}

func TestConnectReadsTLSAndTokenFromTheEnvironment(t *testing.T) {
	dir := t.TempDir()
	key, ca, access := filepath.Join(dir, "key"), filepath.Join(dir, "ca"), filepath.Join(dir, "access.toml")
	run := func(arguments ...string) []byte { return must(exec.Command("gossip-grpc", arguments...).Output()) }
	must(0, os.WriteFile(key, run("key", "new"), 0o600))
	must(0, os.WriteFile(ca, run("key", "ca", "--cluster-key-file", key), 0o600))
	valid := strings.TrimSpace(string(run("token", "new", "--name", "go", "--role", "write", "--access-file", access)))
	t.Setenv("GOSSIP_ADDRESS", startNode(t, "a", "--cluster-key-file", key, "--access-file", access).Address)
	t.Setenv("GOSSIP_TLS_CA", ca)
	for token, reason := range map[string]string{valid: "", "wrong": "UNAUTHENTICATED"} {
		t.Setenv("GOSSIP_TOKEN", token)
		client := must(gossip.Connect())
		defer client.Close()
		var err error
		for _, err = range client.WatchService(bounded(t), "shop") {
			break
		}
		if gossip.Reason(err) != reason || (err == nil) != (token == valid) {
			t.Errorf("got %v, want the reason %q", err, reason)
		}
	}
}

func TestBadInputAndAClosedClientAreErrors(t *testing.T) {
	t.Parallel()
	for _, address := range []string{"", "127.0.0.1:0", "127.0.0.1:70000", "http://127.0.0.1:1", "srv:", "srv://127.0.0.1/a:1"} {
		if _, err := gossip.New(gossip.Config{Addresses: []string{address}}); err == nil {
			t.Errorf("%q was accepted", address)
		}
	}
	_, client := startCluster(t, 1)
	if err := client.Register(bounded(t), &gossip.Registration{Service: "shop", Port: 1 << 16}); gossip.Reason(err) != "INVALID_ARGUMENT" {
		t.Error("a registration with an invalid port:", err)
	}
	var err error
	for _, err = range client.WatchService(bounded(t), "shop", "") {
	}
	if gossip.Reason(err) != "INVALID_ARGUMENT" {
		t.Error("a watch of an empty tag:", err)
	}
	for _, err = range client.WatchPrefix(bounded(t), "") {
		client.Close()
	}
	if !errors.Is(err, gossip.ErrClosed) {
		t.Error("a watch of a closed client:", err)
	}
}
