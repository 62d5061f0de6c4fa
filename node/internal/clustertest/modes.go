package clustertest

import (
	"os"
	"testing"
)

// NeedsOwnRaft skips a test if all clusters use the logs of hosts (KEYCUSTODIAN_TEST_HOSTED=1):
// the test is about something that exists only with a node's own Raft.
func NeedsOwnRaft(t *testing.T) {
	t.Helper()
	if Hosted() {
		t.Skip("about a node's own Raft")
	}
}

// Hosted reports whether all clusters use the logs of hosts.
func Hosted() bool { return os.Getenv("KEYCUSTODIAN_TEST_HOSTED") != "" }

// SkipUnderRace skips a test under the race detector. The test takes long there, and other
// tests run the same code concurrently: they differ only in the answers of a device, a
// file or a member.
func SkipUnderRace(t *testing.T) {
	t.Helper()
	if UnderRace {
		t.Skip("takes long under the race detector")
	}
}
