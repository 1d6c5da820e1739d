package gossip

import (
	"encoding/json"
	"maps"
	"os"
	"slices"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	gossipv1 "github.com/gossip-grpc/gossip-grpc/gen/go/gossip/v1"
)

func TestAMirrorShowsWhatThoseOfTheOtherLanguagesShow(t *testing.T) {
	var cases map[string][]struct {
		Event json.RawMessage
		Shows string
	}
	text, _ := os.ReadFile("testdata/mirror.json")
	if err := json.Unmarshal(text, &cases); err != nil {
		t.Fatal(err)
	}
	for name, steps := range cases {
		mirror := &Mirror{loaded: make(chan struct{})}
		for number, step := range steps {
			event := new(gossipv1.KeyValueServiceWatchResponse)
			if err := protojson.Unmarshal(step.Event, event); err != nil {
				t.Fatal(err)
			}
			mirror.apply(event)
			shown := map[bool]string{true: "current", false: "stale"}[mirror.problem == nil]
			for _, key := range slices.Sorted(maps.Keys(mirror.replica.entries)) {
				shown += " " + key + "=" + mirror.Get(key).Value.GetText()
			}
			if shown != step.Shows {
				t.Errorf("%s: step %d shows %q instead of %q", name, number, shown, step.Shows)
			}
		}
	}
}

func TestAMirrorLoadsNoEmptyCopyFromANodeThatHasNeverMetItsCluster(t *testing.T) {
	for _, later := range []*gossipv1.SyncState{{Members: 2}, {Members: 1, HasSynced: true}} {
		var copied replica
		for _, state := range []*gossipv1.SyncState{{Members: 1}, later} {
			copied.apply(&gossipv1.KeyValueServiceWatchResponse{Sync: state, ResumeToken: "t"})
			if isLoaded := copied.entries != nil; isLoaded != (state == later) {
				t.Errorf("loaded is %v after %v", isLoaded, state)
			}
		}
	}
}
