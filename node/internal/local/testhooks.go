package local

import "time"

// SkipTimeForTest advances the uptime by d. A test calls it when it moves all clocks ahead to let time pass, which
// the node would otherwise take for a correction of stale clocks.
func SkipTimeForTest(n *Node, d time.Duration) { n.clocks.skipped.Add(int64(d)) }
