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
			for _, key := range slices.Sorted(maps.Keys(mirror.Snapshot())) {
				shown += " " + key + "=" + mirror.Get(key).Value.GetText()
			}
			if shown != step.Shows {
				t.Errorf("%s: step %d shows %q instead of %q", name, number, shown, step.Shows)
			}
		}
	}
}
