package gossip

import (
	"testing"

	"google.golang.org/protobuf/proto"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

func TestAReceiptSpansTheEventsOfEachOrigin(t *testing.T) {
	published := func(node string, first, last uint64) *gossipv1.Session {
		origin := &gossipv1.Origin{NodeId: node, Generation: 1}
		return &gossipv1.Session{
			Dots:   []*gossipv1.Dot{{Origin: origin, Sequence: last}},
			Events: []*gossipv1.EventRange{{Origin: origin, First: first, Last: last}},
		}
	}
	events := MergeReceipts(published("a", 7, 9), published("b", 1, 1), published("a", 3, 4)).GetEvents()
	if len(events) != 2 || !proto.Equal(events[0], published("a", 3, 9).Events[0]) {
		t.Fatalf("the receipt has the events %v", events)
	}
}

func TestAReceiptDropsEventsOnlyFromAFullList(t *testing.T) {
	var sessions []*gossipv1.Session
	for generation := range uint64(1001) {
		origin := &gossipv1.Origin{NodeId: "a", Generation: generation + 1}
		sessions = append(sessions, &gossipv1.Session{
			Dots:   []*gossipv1.Dot{{Origin: origin, Sequence: 1}},
			Events: []*gossipv1.EventRange{{Origin: origin, First: 1, Last: 1}},
		})
	}
	if count := len(MergeReceipts(sessions...).GetEvents()); count != 1000 {
		t.Fatalf("the receipt has %d ranges", count)
	}
}

func TestAReceiptIsPartialOnlyOnceItHasForgottenAnOrigin(t *testing.T) {
	var blocks, origins []*gossipv1.Session
	for number := range uint64(maxBlocks + 1) {
		write := func(generation, sequence uint64) *gossipv1.Session {
			return &gossipv1.Session{Dots: []*gossipv1.Dot{{Origin: &gossipv1.Origin{NodeId: "a", Generation: generation}, Sequence: sequence}}}
		}
		blocks, origins = append(blocks, write(1, 1+number*sequenceBlock)), append(origins, write(1+number, 1))
	}
	if merged := MergeReceipts(blocks...); checkProvable(merged) != nil || len(merged.Complete) == 0 {
		t.Fatalf("the later blocks of an origin do not stand for its first one: %v", merged.Complete)
	}
	if err := checkProvable(MergeReceipts(MergeReceipts(origins...))); Reason(err) != "SESSION_LOST" {
		t.Fatalf("a wait gets %v", err)
	}
}
