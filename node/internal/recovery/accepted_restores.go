package recovery

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// restoresFile is the name of the file that lists this node's [acceptedRestore] records.
const restoresFile = "restores"

// A restorePhase is how far this node has carried out a restore.
type restorePhase uint8

const (
	phaseStaged    restorePhase = 1 // the node has verified the state, and has its old log
	phaseSwitching restorePhase = 2 // the node has its old log or the new one: see FinishSwitch
	phaseSwitched  restorePhase = 3 // the node has the new log, and its other files agree with that log
)

// A SignedRestore is the statement of a restore, with everything that is needed to verify it.
type SignedRestore struct {
	Statement []byte         `cbor:"1,keyasint"` // the encoded [fsm.RestoreStatement]
	Approvals []fsm.Approval `cbor:"2,keyasint"`

	// Chain has the signed changes of the operators, for a node that has missed some. Only Number, Open and Approvals
	// are used.
	Chain []fsm.OperatorSetRecord `cbor:"3,keyasint,omitempty"`
}

// verify returns the statement if enough operators have signed it. They must belong to the newest set that s.Chain
// leads to from trusted.
func (s SignedRestore) verify(trusted fsm.OperatorSet) (*fsm.RestoreStatement, error) {
	for _, record := range s.Chain {
		if record.Number != trusted.Number+1 {
			continue
		}
		next, err := fsm.VerifyOperatorChange(trusted, &record)
		if err != nil {
			break // the history has forked, so the trusted operators themselves must have signed
		}
		trusted = next
	}
	return fsm.VerifyRestoreStatement(trusted, s.Statement, filterApprovals(trusted, s.Approvals))
}

// An acceptedRestore records a restore whose state this node has verified.
type acceptedRestore struct {
	Signed SignedRestore `cbor:"1,keyasint"`
	Phase  restorePhase  `cbor:"2,keyasint"`

	// FirstStart is for [CheckFirstStart]. It also has the keys and addresses of the lost members, for the [Fencer].
	FirstStart recoveryRecord `cbor:"3,keyasint"`

	// DroppedRules names the keys whose pinned rules a held node gives up with its old log.
	DroppedRules []string `cbor:"4,keyasint,omitempty"`

	// NextEpoch is the lowest share epoch that can follow the restore, and KCV identifies the restored state's DKEK.
	NextEpoch uint64   `cbor:"5,keyasint,omitempty"`
	KCV       dkek.KCV `cbor:"6,keyasint"`

	statement *fsm.RestoreStatement // the decoded form of Signed.Statement
}

// acceptedRestores is the content of [restoresFile], oldest first.
type acceptedRestores []*acceptedRestore

// readAcceptedRestores reads [restoresFile]. A missing file is empty.
func readAcceptedRestores(n *local.Node) (list acceptedRestores, err error) {
	if err := readCBORFile(n, restoresFile, &list); err != nil {
		return nil, err
	}
	for _, restore := range list {
		if restore == nil {
			restore = &acceptedRestore{} // fails below
		}
		if restore.statement, err = fsm.ParseRestoreStatement(restore.Signed.Statement); err != nil {
			return nil, err
		}
	}
	return list, nil
}

// LatestRestore returns the lowest share epoch that can follow this node's latest restore, and the DKEK with which that
// restore continued. Both are zero if there is none. It reads the node's own record, which a leader cannot forge.
func LatestRestore(n *local.Node) (nextEpoch uint64, kcv dkek.KCV) {
	accepted, _ := readAcceptedRestores(n) // a damaged file counts as empty, which exempts no share from a check
	for _, restore := range slices.Backward(accepted) {
		if restore.Phase == phaseSwitched {
			return restore.NextEpoch, restore.KCV
		}
	}
	return 0, dkek.KCV{}
}

// find returns the restore with the given encoded statement, or nil.
func (list acceptedRestores) find(statement []byte) *acceptedRestore {
	for _, restore := range list {
		if bytes.Equal(restore.Signed.Statement, statement) {
			return restore
		}
	}
	return nil
}

// saveWith writes the list to [restoresFile], with restore in place of any other record of its statement.
func (list acceptedRestores) saveWith(n *local.Node, restore *acceptedRestore) error {
	replaced := list.find(restore.Signed.Statement)
	others := slices.DeleteFunc(slices.Clone(list), func(r *acceptedRestore) bool { return r == replaced })
	return writeCBORFile(n, restoresFile, append(others, restore))
}
