package gossip_test

import (
	"bytes"
	"context"
	"testing"

	"google.golang.org/protobuf/types/known/durationpb"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
	"github.com/gossip-grpc/gossip-grpc/go/gossip"
)

func TestQueryReportsEachMembersOutcome(t *testing.T) {
	t.Parallel()
	n := startNode(t, "n0")
	client := connect(t, n.Address)
	streamed := 0
	ask := func(payload string) gossip.QueryResult {
		query := &gossip.Query{Name: "upper", Payload: gossip.Payload([]byte(payload)), Timeout: durationpb.New(waitTimeout)}
		return must(client.Ask(bounded(t), query, func(*gossip.Answer) { streamed++ }))
	}
	if result := ask(""); result.OK || streamed != 1 || result.Answers[0].Status != gossipv1.AnswerStatus_ANSWER_STATUS_NO_RESPONDER {
		t.Fatal(result)
	}
	upper := func(_ context.Context, payload []byte) ([]byte, error) {
		if len(payload) == 0 {
			panic("empty")
		}
		return bytes.ToUpper(payload), nil
	}
	go client.Respond(t.Context(), "upper", upper)
	eventually(t, func() bool { return ask("a").OK })
	if result := ask(""); result.OK || result.Answers[0].Error != "panic: empty" {
		t.Fatal(result)
	}
	if result := ask("abc"); result.Answers[0].Payload.GetText() != "ABC" {
		t.Fatal(result)
	}
	if err := client.Respond(bounded(t), "no spaces", upper); gossip.Reason(err) != "INVALID_ARGUMENT" {
		t.Fatal(err)
	}
}

func TestAnEmptySelectionAsksNobody(t *testing.T) {
	t.Parallel()
	_, client := startCluster(t, 1)
	var found []string
	for i, selection := range []gossip.AskOption{gossip.OnNodes(found...), gossip.OnNodes([]string{}...), gossip.OnTags(nil), gossip.OnTags(map[string]string{})} {
		if result, err := client.Ask(bounded(t), &gossip.Query{Name: "reboot"}, nil, selection); gossip.Reason(err) != "INVALID_ARGUMENT" || len(result.Answers) > 0 {
			t.Error(i, result, err)
		}
	}
	if result, err := client.Ask(bounded(t), &gossip.Query{Name: "reboot"}, nil, gossip.OnTags(map[string]string{"role": "none"})); len(result.Answers) > 0 {
		t.Error("a member without the tag was asked:", result, err)
	}
}
