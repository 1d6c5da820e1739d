package gossip_test

import (
	"testing"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

func TestAWaitForCopiesFailsForALostWriteUntilTheClientWritesAgain(t *testing.T) {
	t.Parallel()
	address := freeAddress("127.0.77.1")
	alone, client := startNode(t, "n0", "--client-listen", address), connect(t, address)
	put(t, connect(t, address), "ready")
	upload := must(client.KV.PutMany(bounded(t)))
	entry := &gossipv1.KeyValueServicePutManyRequest{Entries: []*gossipv1.PutManyEntry{{Key: "lost", Value: putRequest("").Value}}}
	must(0, upload.Send(entry))
	must(upload.CloseAndRecv())
	kill(alone.Cmd)
	startNode(t, "n1", "--join", startNode(t, "n0", "--client-listen", address).Peer)
	observer := connect(t, address)
	eventually(t, func() bool { // a node that knows no other member does not wait for copies
		return must(observer.Cluster.GetStatus(bounded(t), &gossipv1.ClusterServiceGetStatusRequest{})).MembersAlive == 2
	})
	wait := func() error {
		_, err := client.Cluster.WaitForCopies(bounded(t), &gossipv1.ClusterServiceWaitForCopiesRequest{})
		return err
	}
	for range 2 {
		if err := wait(); gossip.Reason(err) != "SESSION_LOST" {
			t.Fatalf("the wait for a lost write gave %v", err)
		}
	}
	put(t, client, "again")
	must(0, wait())
}
