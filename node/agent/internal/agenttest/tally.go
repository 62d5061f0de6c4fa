package agenttest

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/dev/releasetest"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Tally groups the calls whose answers differ. One change shows in many calls, so the list of allowed differences has
// one entry for each group. The entry has the number of calls, so that it excuses no further one.
type Tally map[string][]string

// Add notes a call. topic is the operation or the field that the call tries, and change says how its answer differs.
func (t Tally) Add(topic, change, call string) {
	group := topic + ": " + change
	t[group] = append(t[group], call)
}

func (t Tally) check(allowed *releasetest.Differences) {
	for _, group := range slices.Sorted(maps.Keys(t)) {
		allowed.Report(fmt.Sprintf("%s (%s)", group, words.Count(len(t[group]), "call")), strings.Join(t[group], "\n"))
	}
}
