package choice

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"testing"
)

const now = 100

var nodes map[string]json.RawMessage

// decode fills the exported fields of a value, which JSON names in snake case.
func decode(text []byte, value any) {
	text = regexp.MustCompile(`"\w+":`).ReplaceAllFunc(text, func(name []byte) []byte { return bytes.ReplaceAll(name, []byte("_"), nil) })
	if err := json.Unmarshal(text, value); err != nil {
		panic(err)
	}
}

func readCases[T any](table string) (cases []T) {
	text, err := os.ReadFile("testdata/choice.json")
	if err != nil {
		panic(err)
	}
	var tables map[string]json.RawMessage
	decode(text, &tables)
	decode(tables["nodes"], &nodes)
	if decode(tables[table], &cases); len(cases) == 0 {
		panic("no cases of " + table)
	}
	return cases
}

// UnmarshalJSON reads the name of a node, or such a name with changes.
func (n *NodeState) UnmarshalJSON(text []byte) error {
	if text[0] == '"' {
		text = fmt.Appendf(nil, `{"like": %s}`, text)
	}
	var given struct{ Like string }
	decode(text, &given)
	type plain NodeState
	*n = NewNodeState("a", -Never, 0)
	n.DueAt, n.Report.FreeWatchSlots = Never, Never
	if given.Like != "" {
		decode(nodes[given.Like], (*plain)(n))
	}
	decode(text, (*plain)(n))
	return nil
}

func describe(action Action) string {
	switch action := action.(type) {
	case Dial:
		return fmt.Sprint("dial ", action)
	case Move:
		return fmt.Sprint("move ", action)
	case Wait:
		return fmt.Sprintf("wait %.4g", action-now)
	}
	return "give up"
}

func TestTheNextAction(t *testing.T) {
	for _, text := range readCases[json.RawMessage]("actions") {
		var c struct {
			Situation
			Name, Expect string
		}
		c.Search = NewSearch(None)
		decode(text, &c)
		cause, action := ChooseAction(c.Situation, now)
		if got := fmt.Sprint(cause, ": ", describe(action)); got != c.Expect {
			t.Errorf("%s: got %q, want %q", c.Name, got, c.Expect)
		}
	}
}

func TestWhenANodeCountsAsSilent(t *testing.T) {
	type patience struct {
		Name       string
		Heartbeats []Seconds
		SilentAt   Seconds
	}
	for _, c := range readCases[patience]("patience") {
		node := NewNodeState("a", 0, 20)
		for _, moment := range c.Heartbeats {
			node.OnReport(moment, Report{IsReady: true, NodeID: "n1", Timeout: 3})
		}
		if node.silentAt() != c.SilentAt {
			t.Errorf("%s: got %v, want %v", c.Name, node.silentAt(), c.SilentAt)
		}
	}
}

func TestWhetherAFailedSearchIndicatesAnOverload(t *testing.T) {
	type overload struct {
		Name       string
		Candidates []NodeState
		Overloads  int
	}
	for _, c := range readCases[overload]("overloads") {
		search := Search{Candidates: c.Candidates, Failures: 1, Overloads: 1}
		if search.GiveUp(now, 0.5); search.Overloads != c.Overloads || search.Failures != 2 || search.Candidates != nil {
			t.Errorf("%s: got %+v", c.Name, search)
		}
	}
}
