package gossip_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

func sendBatches(ctx context.Context, client *gossip.Client, values ...string) error {
	upload := must(client.KV.PutMany(ctx))
	for _, value := range values {
		entries := []*gossipv1.PutManyEntry{{Key: "row", Value: gossip.Text(value)}}
		if value == "" {
			entries = nil // which the node rejects
		}
		_ = upload.Send(&gossipv1.KeyValueServicePutManyRequest{Entries: entries})
	}
	_, err := upload.CloseAndRecv()
	return err
}

func TestAFailedUploadSaysWhetherItMayHaveTakenEffect(t *testing.T) {
	t.Parallel()
	_, client := startCluster(t, 2)
	oversized := strings.Repeat("x", 20<<20)
	for name, expected := range map[string]struct {
		values             []string
		mayHaveTakenEffect bool
		waitReason         string
	}{
		"first rejected":  {[]string{""}, false, ""},
		"later rejected":  {[]string{"1", ""}, true, ""},
		"first oversized": {[]string{oversized}, false, ""},
		"later oversized": {[]string{"1", oversized}, true, "SESSION_LOST"},
	} {
		ctx := gossip.WithReceipt(bounded(t))
		must(0, client.Put(ctx, "begun", "1"))
		if err := sendBatches(ctx, client, expected.values...); err == nil || gossip.MayHaveTakenEffect(err) != expected.mayHaveTakenEffect {
			t.Error(name, err)
		}
		if err := client.WaitForCopies(ctx, 1); gossip.Reason(err) != expected.waitReason {
			t.Error(name, err)
		}
	}
}

func TestAWaitFailsAfterAnAbandonedUpload(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t, startFake(t, "a").address), gossip.WithReceipt(bounded(t))
	must(0, client.Put(ctx, "begun", "1"))
	must(0, must(client.KV.PutMany(ctx)).Send(new(gossipv1.KeyValueServicePutManyRequest)))
	if err := client.WaitForCopies(ctx, 1); gossip.Reason(err) != "SESSION_LOST" {
		t.Error(err)
	}
}

func TestAWriteWithCopiesFailsWithoutThem(t *testing.T) {
	t.Parallel()
	_, client := startCluster(t, 2)
	must(0, sendBatches(gossip.WithCopies(bounded(t), gossip.Copies{}), client, "1"))
	for _, copies := range []gossip.Copies{{Nodes: 2}, {Zone: "office"}, {OtherSite: true}} {
		ctx, cancel := context.WithTimeout(gossip.WithCopies(t.Context(), copies), 2*time.Second)
		if err := sendBatches(ctx, client, "1", ""); gossip.Reason(err) != "COPIES_MISSING" || !gossip.MayHaveTakenEffect(err) {
			t.Error(copies, err)
		}
		cancel()
	}
	err := client.Put(gossip.WithCopies(bounded(t), gossip.Copies{Nodes: -1}), "never", "1")
	if _, found, _ := client.Get(bounded(t), "never"); found || status.Code(err) != codes.InvalidArgument {
		t.Error(found, err)
	}
}
