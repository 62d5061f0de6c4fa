package simulation_test

import (
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
)

var twice = flag.Uint64("twice", 0, "run this many seeds twice, and count those that repeat")

// transcript returns all that a run has said, and its verdict as the last line.
func (o outcome) transcript() []string {
	verdict := "all properties hold"
	if o.failure != nil {
		verdict = fmt.Sprintf("This does not hold: %s. %s", o.failure.property, o.failure.detail)
	}
	return append(slices.Clone(o.story), verdict)
}

// countRepeats runs each seed twice, and reports how many give the same steps and the same verdict.
func countRepeats(t *testing.T, first, count uint64) {
	same := 0
	for seed := range between(first, first+count-1) {
		s := drawAll(seed)
		a, b := s.run(t).transcript(), s.run(t).transcript()
		if slices.Equal(a, b) {
			same++
			t.Logf("seed %d repeats its %d lines: %s", seed, len(a), a[len(a)-1])
			continue
		}
		at := 0
		for a[at] == b[at] {
			at++
		}
		t.Logf("seed %d differs in line %d:\n%s\n1:%s\n2:%s\n1: %s\n2: %s",
			seed, at+1, strings.Join(a[max(0, at-2):at], "\n"), a[at], b[at], a[len(a)-1], b[len(b)-1])
	}
	t.Logf("%d of %d seeds give the same steps and verdict twice", same, count)
}
