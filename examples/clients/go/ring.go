package recipes

import (
	"cmp"
	"slices"
	"time"

	"github.com/zeebo/xxh3"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

// Owners are the members that own a key, in order of preference. Python programs find the same ones with
// gossip_grpc.ring. The members are those of ListMembers. One that is dead or has left keeps its keys for a grace
// period.
func Owners(members []*gossipv1.Member, key string, copies int, grace time.Duration) []*gossipv1.Member {
	zones := map[string][]place{}
	for _, member := range members {
		if owns(member, grace) {
			position := xxh3.HashStringSeed(key, xxh3.HashString(member.GetNodeId()))
			zones[member.GetZone()] = append(zones[member.GetZone()], place{position: position, member: member})
		}
	}
	// The best of each zone comes before the second of any.
	var places []place
	for _, zone := range zones {
		slices.SortFunc(zone, place.compare)
		for rank := range zone {
			zone[rank].rank = rank
		}
		places = append(places, zone...)
	}
	slices.SortFunc(places, place.compare)
	var found []*gossipv1.Member
	for _, place := range places[:min(copies, len(places))] {
		found = append(found, place.member)
	}
	return found
}

func owns(member *gossipv1.Member, grace time.Duration) bool {
	switch member.GetStatus() {
	case gossipv1.MemberStatus_MEMBER_STATUS_DEAD, gossipv1.MemberStatus_MEMBER_STATUS_LEFT:
		return member.GetStatusAge().AsDuration() < grace
	default:
		return true
	}
}

// place is where a member stands for one key: its rank within its zone, then its position.
type place struct {
	rank     int
	position uint64
	member   *gossipv1.Member
}

func (p place) compare(other place) int {
	return cmp.Or(
		cmp.Compare(p.rank, other.rank),
		cmp.Compare(p.position, other.position),
		cmp.Compare(p.member.GetNodeId(), other.member.GetNodeId()),
	)
}
