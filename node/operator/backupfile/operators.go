package backupfile

import (
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// ConfirmedOperators returns the newest operator set of a backup's cluster that can be verified without trusting the
// member that signed the backup. That is the set pinned in known, or a later set linked to it by signatures.
func ConfirmedOperators(b *fsm.BackupSummary, known *client.ClusterFile) (none fsm.OperatorSet, _ error) {
	if known == nil || known.Operators == nil {
		return none, hints.Wrap(
			"pass an operator's cluster file for the lost cluster with --cluster",
			errors.New("cannot verify the operators in the backup without a cluster file that lists them"))
	}
	checks, err := CheckOrigin(b, known)
	if err != nil {
		return none, err
	} else if err := checks.Err(); err != nil {
		return none, err
	} else if checks.Older {
		// The pinned set is newer than every set in the backup.
		return trust.OperatorSetFromWire(known.Cluster.ID, *known.Operators)
	}
	// The backup's chain of sets, each signed by the previous one, contains the pinned set.
	return b.Sets[len(b.Sets)-1], nil
}
