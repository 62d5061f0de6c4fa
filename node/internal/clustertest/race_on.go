//go:build race

package clustertest

// UnderRace is true under the race detector. Tests that forge a node's state write into
// the rows of running nodes, which no command can do. The race detector rightly reports
// that, so they run without it.
const UnderRace = true
