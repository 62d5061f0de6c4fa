//go:build !race

package clustertest

// UnderRace is true under the race detector.
const UnderRace = false
