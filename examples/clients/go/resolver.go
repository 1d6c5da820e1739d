package recipes

import (
	"context"
	"net"
	"slices"
	"strconv"

	"google.golang.org/grpc/resolver"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

// Resolver lets gRPC find services by name. A connection to `gossip:///web` goes to the healthy instances of web, and
// follows them as they come and go:
//
//	grpc.NewClient("gossip:///web", grpc.WithResolvers(&Resolver{Client: client}),
//		grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"round_robin": {}}]}`), ...)
type Resolver struct {
	Client *gossip.Client
}

// Scheme returns the scheme of the targets that this resolver handles.
func (r *Resolver) Scheme() string { return "gossip" }

// Build starts to watch a service.
func (r *Resolver) Build(target resolver.Target, conn resolver.ClientConn, _ resolver.BuildOptions) (resolver.Resolver, error) {
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		for instances, err := range r.Client.WatchService(ctx, target.Endpoint()) {
			if err != nil {
				conn.ReportError(err) // gRPC continues with the instances that it knows
				continue
			}
			_ = conn.UpdateState(resolver.State{Addresses: nearestZone(instances)}) // calls report an empty list
		}
	}()
	return watch(cancel), nil
}

// nearestZone returns the addresses in the zone of the first instance that has a port, which is the nearest.
func nearestZone(instances []*gossipv1.Instance) []resolver.Address {
	instances = slices.DeleteFunc(instances, func(one *gossipv1.Instance) bool { return one.GetPort() == 0 })
	var found []resolver.Address
	for _, one := range instances {
		if one.GetZone() == instances[0].GetZone() {
			found = append(found, resolver.Address{Addr: net.JoinHostPort(one.GetAddress(), strconv.Itoa(int(one.GetPort())))})
		}
	}
	return found
}

type watch context.CancelFunc

// ResolveNow has nothing to do: each change is pushed immediately.
func (w watch) ResolveNow(resolver.ResolveNowOptions) {}

// Close ends the watch.
func (w watch) Close() { w() }
