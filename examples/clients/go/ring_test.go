package recipes

import (
	"encoding/json"
	"os"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

// The file has the answers of all languages; tests/test_ring.py reads it too.
func TestOwnersAreThoseOfOtherLanguages(t *testing.T) {
	text, err := os.ReadFile("testdata/ring.json")
	if err != nil {
		t.Fatal(err)
	}
	var clusters []struct {
		Members      []json.RawMessage
		Copies       int
		GraceSeconds int `json:"grace_seconds"`
		Owners       map[string][]string
	}
	if err := json.Unmarshal(text, &clusters); err != nil {
		t.Fatal(err)
	}
	for _, cluster := range clusters {
		var members []*gossipv1.Member
		for _, raw := range cluster.Members {
			member := &gossipv1.Member{}
			if err := protojson.Unmarshal(raw, member); err != nil {
				t.Fatal(err)
			}
			members = append(members, member)
		}
		for key, expected := range cluster.Owners {
			var names []string
			for _, owner := range Owners(members, key, cluster.Copies, time.Duration(cluster.GraceSeconds)*time.Second) {
				names = append(names, owner.GetNodeId())
			}
			if !slices.Equal(names, expected) {
				t.Errorf("%q belongs to %v, not %v", key, expected, names)
			}
		}
	}
}
