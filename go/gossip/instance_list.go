package gossip

import (
	"cmp"
	"hash/maphash"
	"slices"

	"google.golang.org/protobuf/proto"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

type instanceKey struct {
	service, address string
	port             uint32
}

func keyOf(instance *gossipv1.Instance) instanceKey {
	return instanceKey{instance.Service, instance.Address, instance.Port}
}

type listedInstance struct {
	*gossipv1.Instance
	lot uint64 // orders equally near instances, differently for each watch
}

// instanceList assembles a service's instances from parts and deltas.
type instanceList struct {
	seed      maphash.Seed
	instances []listedInstance
}

func (l *instanceList) apply(response *gossipv1.DiscoveryServiceWatchResponse) {
	if response.IsDelta {
		outdated := map[instanceKey]bool{}
		for _, instance := range slices.Concat(response.Instances, response.Removed) {
			outdated[keyOf(instance)] = true
		}
		l.instances = slices.DeleteFunc(l.instances, func(each listedInstance) bool { return outdated[keyOf(each.Instance)] })
	} else if response.Offset == 0 {
		l.instances = nil
	}
	for _, instance := range response.Instances {
		l.instances = append(l.instances, listedInstance{instance, maphash.Comparable(l.seed, keyOf(instance))})
	}
	if ranks := response.ZoneRanks; len(ranks) > 0 { // otherwise the node has sorted the list
		slices.SortFunc(l.instances, func(a, b listedInstance) int {
			if a.Zone == b.Zone {
				return cmp.Compare(a.lot, b.lot)
			}
			return cmp.Or(cmp.Compare(ranks[a.Zone], ranks[b.Zone]), cmp.Compare(a.lot, b.lot))
		})
	}
}

// snapshot returns a deep copy, because the application may modify it.
func (l *instanceList) snapshot() (instances []*gossipv1.Instance) {
	for _, each := range l.instances {
		instances = append(instances, proto.CloneOf(each.Instance))
	}
	return instances
}
