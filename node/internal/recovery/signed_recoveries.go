package recovery

import (
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// A recovery can return the cluster to older operators. A cluster file follows it only after verifying the signed
// statement, and the proof of the operators in the statement's state (see [fsm.View.ProveCluster]).
//
// The node that carries out a plan therefore stores the proof in noticesFile. Released builds reject a notice with a
// further field, but skip one whose statement they cannot decode. The proof is the statement of such a notice.

// maxSignedRecoveries limits the result of [Fencer.SignedRecoveries].
const maxSignedRecoveries = 8

// A SignedRecovery is a recovery or restore that this node has carried out.
type SignedRecovery struct {
	Statement []byte         // the encoded [fsm.RecoverStatement]
	Approvals []fsm.Approval // the operators' signatures of Statement
	Proof     []byte         // see [fsm.RecoverStatement.VerifyCluster]
}

// SignedRecoveries returns the last recoveries and restores that this node has carried out, oldest first. It returns
// none if their record is unreadable.
func (f *Fencer) SignedRecoveries() (list []SignedRecovery) {
	var notices []notice
	if err := readCBORFile(f.node, noticesFile, &notices); err != nil {
		return nil
	}
	for _, msg := range notices {
		var statement fsm.RecoverStatement
		if err := (fsm.Signed{Statement: msg.Statement}).DecodeUnverified(&statement); err != nil {
			continue
		}
		isItsProof := func(other notice) bool {
			_, err := statement.VerifyCluster(other.Statement)
			return err == nil
		}
		if i := slices.IndexFunc(notices, isItsProof); i >= 0 {
			list = append(list, SignedRecovery{msg.Statement, msg.Approvals, notices[i].Statement})
		}
	}
	return list[max(len(list)-maxSignedRecoveries, 0):]
}
