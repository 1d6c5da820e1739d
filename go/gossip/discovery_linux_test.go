package gossip_test

import (
	"iter"
	"slices"
	"testing"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

func renew(t *testing.T, client *gossip.Client, port uint32) {
	request := &gossipv1.DiscoveryServiceRegisterRequest{Registration: &gossip.Registration{Service: "shop", Port: port}}
	must(client.Discovery.Register(bounded(t), request))
}

// watchPorts returns a function that reads the sorted ports of the next list.
func watchPorts(t *testing.T, client *gossip.Client) func() []uint32 {
	next, stop := iter.Pull2(client.WatchService(bounded(t), "shop"))
	t.Cleanup(stop)
	return func() (ports []uint32) {
		instances, err, isOpen := next()
		if !isOpen {
			t.Fatal("the watch has ended")
		}
		for _, instance := range must(instances, err) {
			ports = append(ports, instance.Port)
		}
		slices.Sort(ports)
		return ports
	}
}

func TestWatchKeepsInstancesWhileTheyMayRegisterAgain(t *testing.T) {
	t.Parallel()
	address := freeAddress("127.0.57.1")
	n := startNode(t, "a", "--client-listen", address)
	client := connect(t, address)
	renew(t, client, 1)
	renew(t, client, 2)
	read := watchPorts(t, client)
	read()
	kill(n.Cmd)
	startNode(t, "a", "--client-listen", address)
	if ports := read(); !slices.Equal(ports, []uint32{1, 2}) {
		t.Fatal("the first list after the restart has", ports)
	}
	renew(t, client, 1)
	for !slices.Equal(read(), []uint32{1}) {
	}
}

func TestSlowWatcherGetsTheCurrentList(t *testing.T) {
	t.Parallel()
	_, client := startCluster(t, 1)
	slow, fast := watchPorts(t, client), watchPorts(t, client)
	slow()
	for port := uint32(1); port <= 10; port++ {
		renew(t, client, port)
		for len(fast()) < int(port) {
		}
	}
	if ports := slow(); len(ports) < 8 {
		t.Fatal("the watcher has got the outdated list", ports)
	}
}

func TestClientStatesItsZone(t *testing.T) {
	n := startNode(t, "a", "--zone", "west")
	renew(t, connect(t, n.Address), 1)
	t.Setenv("GOSSIP_ZONE", "east")
	client := must(gossip.Connect(n.Address))
	defer client.Close()
	renew(t, client, 2)
	must(0, client.Register(bounded(t), &gossip.Registration{Service: "shop", Port: 3}))
	for watched, err := range client.WatchService(bounded(t), "shop") {
		if len(must(watched, err)) < 3 {
			continue
		}
		resolved := must(client.Discovery.Resolve(bounded(t), &gossipv1.DiscoveryServiceResolveRequest{Service: "shop"}))
		for _, found := range [][]*gossipv1.Instance{watched, resolved.Instances} {
			if found[0].Zone != "east" || found[1].Zone != "east" || found[2].Zone != "west" {
				t.Fatal("the list is", found)
			}
		}
		return
	}
	t.Fatal("the watch has timed out")
}
