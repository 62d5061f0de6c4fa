package node

import (
	"io"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
)

// ExtractBackup writes the custodians' state in a host's snapshot to w, as an unsigned backup from which operators can
// rebuild the cluster. snapshot may be any file that contains the output of [Replica.Snapshot], called the section,
// contiguously and unchanged. The keys are not held in memory. After an error, the caller must discard the output.
//
// Pass -1 as offset to search for the section. If there are several, as when a row contains another snapshot, the
// error lists their offsets, and the caller must pass the right one.
//
// ExtractBackup verifies the checksums, and the approvals of each operator set and rule. That does not authenticate
// the snapshot: rules, clients and key names may be forged. The operators of a rebuild must accept that risk: see
// AcceptUnsigned in [github.com/keycustodian/keycustodian/node/operator.Rebuild].
func ExtractBackup(w io.Writer, snapshot io.ReaderAt, offset int64) (*fsm.BackupSummary, error) {
	return hostlog.ExtractBackup(w, snapshot, offset)
}
