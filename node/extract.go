package node

import (
	"io"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
)

// ExtractBackup converts a Raft snapshot of a host program into an unsigned backup, from which operators can restore
// the cluster. It streams the backup to w without holding the keys in memory. After an error, the caller must discard
// the output.
//
// The host's snapshot contains the host's own data and a section with the cluster's state, written by
// [Replica.Snapshot]. snapshot may be any file that contains that section contiguously and unchanged.
//
// offset is the position of the section, or -1 to search for it. The search can find several sections, for example if
// the host's data includes another snapshot. The error then lists their offsets, and the caller must pass one of them.
//
// ExtractBackup verifies the checksums, and the approvals of each operator set and rule. That does not authenticate
// the snapshot: rules, clients and key names may be forged. The operators of a restore must accept that risk: see
// Trust in [github.com/keycustodian/keycustodian/node/operator.Restore].
func ExtractBackup(w io.Writer, snapshot io.ReaderAt, offset int64) (*fsm.BackupSummary, error) {
	return hostlog.ExtractBackup(w, snapshot, offset)
}
