package gossip_test

import (
	"testing"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

func TestHistoryListsTheVersionsOfAKey(t *testing.T) {
	t.Parallel()
	client := connect(t, startNode(t, "n0", "--history-prefixes", "users/").Address)
	put(t, client, "users/7")
	must(client.KV.Delete(bounded(t), &gossipv1.KeyValueServiceDeleteRequest{Key: "users/7"}))
	versions := must(client.History.Get(bounded(t), &gossipv1.HistoryServiceGetRequest{Key: "users/7"})).Versions
	if len(versions) != 2 || !versions[0].IsDelete || versions[1].Author.GetHost() != "127.0.0.1" {
		t.Fatal(versions)
	}
	_, err := client.History.ListDisplaced(bounded(t), &gossipv1.HistoryServiceListDisplacedRequest{Prefix: "flags/"})
	if gossip.Reason(err) != "NO_HISTORY" {
		t.Fatal(err)
	}
}
