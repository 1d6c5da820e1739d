// Reads independent histories of conditional writes as JSON, and prints whether Porcupine finds them all linearizable.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"maps"
	"math"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

// A call of Apply. Values are unique, so they stand for write IDs. The empty value means absent.
type call struct {
	Called, Returned   int64
	Conditions, Writes map[string]string
	Outcome            string // "ok", "conflict" or "unknown"
	Conflict           string // the key whose condition has failed
}

type state struct {
	values map[string]string
	isOver bool
}

// The outcome of one more operation, which follows all responses.
const end = "end"

func step(before, input, _ any) (bool, any) {
	s, c := before.(state), input.(call)
	switch {
	case c.Outcome == end || s.isOver:
		// The unknown calls that never took effect go here. Allowing that anywhere would make the search exponential.
		return true, state{isOver: true}
	case c.Outcome == "conflict":
		return s.values[c.Conflict] != c.Conditions[c.Conflict], s
	}
	for key, expected := range c.Conditions {
		if s.values[key] != expected {
			return false, s
		}
	}
	values := maps.Clone(s.values)
	maps.Copy(values, c.Writes)
	maps.DeleteFunc(values, func(_, value string) bool { return value == "" })
	return true, state{values: values}
}

func checkHistory(calls []call) porcupine.CheckResult {
	history := []porcupine.Operation{{Input: call{Outcome: end}, Call: math.MaxInt64 - 2, Return: math.MaxInt64 - 1}}
	for _, c := range calls {
		if c.Outcome == "unknown" {
			c.Returned = math.MaxInt64
		}
		history = append(history, porcupine.Operation{Input: c, Call: c.Called, Return: c.Returned})
	}
	model := porcupine.Model{
		Init: func() any { return state{values: map[string]string{}} },
		Step: step,
		Equal: func(a, b any) bool {
			return a.(state).isOver == b.(state).isOver && maps.Equal(a.(state).values, b.(state).values)
		},
	}
	return porcupine.CheckOperationsTimeout(model, history, 5*time.Minute)
}

func main() {
	var histories [][]call
	if err := json.NewDecoder(os.Stdin).Decode(&histories); err != nil {
		log.Fatal(err)
	}
	verdict := porcupine.Ok
	for _, calls := range histories {
		if verdict = checkHistory(calls); verdict != porcupine.Ok {
			break
		}
	}
	fmt.Println(verdict)
}
