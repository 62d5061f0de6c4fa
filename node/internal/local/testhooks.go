package local

import (
	"math"
	"time"
)

// SkipTimeForTest advances the running time by d. A test calls it when it moves all clocks ahead to let time pass,
// which the node would otherwise take for a step of the clocks.
func SkipTimeForTest(n *Node, d time.Duration) {
	n.clocks.skipped.Add(int64(d))
	if m := n.membership.Load(); m != nil {
		countdowns := m.State.Countdowns.Save(math.MaxInt)
		for i := range countdowns {
			countdowns[i].LeftMillis -= d.Milliseconds()
		}
		m.State.Countdowns.Merge(1 /* quorum */, countdowns)
	}
}
