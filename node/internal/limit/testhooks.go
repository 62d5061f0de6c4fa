package limit

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// RankMembersForTest returns the members in the order in which they are chosen to count a client's operations.
func RankMembersForTest(view *fsm.View, client dkek.Fingerprint) []dkek.NodeID {
	return rankMembers(view, client)
}
