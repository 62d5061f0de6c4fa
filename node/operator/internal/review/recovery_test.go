package review

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// An operator reads who is removed, and reads of no removal if there is none.
func TestWhatAPlanSaysOfMembers(t *testing.T) {
	t.Parallel()
	names := map[string]string{dkek.NodeID{1}.String(): "anna", dkek.NodeID{2}.String(): "bert"}
	for _, restore := range []*fsm.RestoreTerms{nil, {Loses: 3}, {Back: []dkek.NodeID{{2}}}} {
		for _, lost := range [][]dkek.NodeID{nil, {{1}}} {
			said := DescribeRecovery(&fsm.RecoverStatement{Lost: lost, Restore: restore},
				func(id dkek.NodeID) string { return names[id.String()] })
			if strings.Contains(said, "nobody") || strings.Contains(said, "permanently removed") != (lost != nil) ||
				strings.Contains(said, "anna will be") != (lost != nil) {
				t.Errorf("%d members are lost: %s", len(lost), said)
			}
			if back := restore != nil && restore.Back != nil; strings.Contains(said, "bert") != back {
				t.Errorf("bert is a member again: %v: %s", back, said)
			}
		}
	}
}

// A signer sees the hash of the backup, which does not depend on what has changed since.
func TestAPlanNamesItsBackupByHash(t *testing.T) {
	t.Parallel()
	state, backup := dkek.Hash{1}, dkek.Hash{2}
	said := DescribeRecovery(&fsm.RecoverStatement{State: state, Restore: &fsm.RestoreTerms{Backup: backup}}, nil)
	if !strings.Contains(said, "the backup with the hash "+backup.String()) || strings.Contains(said, state.String()) {
		t.Error(said)
	}
}
