package gate

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// A restore has no ceremony, because its nodes have no quorum. The operators sign a statement instead, which the plan's
// author has written. Only the time, the expiry and the reason are the author's choice. From those and from their own
// evidence, each approver computes the state and the statement again.

// CheckRestore returns an error unless the plan p begins with the statement own, which is valid now and specifies
// state. The approver must have computed both own and state.
func CheckRestore(p *plan.Plan, own *fsm.RestoreStatement, state *fsm.View) error {
	encoded, err := fsm.EncodeRestoreStatement(own)
	if err != nil {
		return err
	}
	if !bytes.Equal(p.RestoreTerms().Statement, encoded) {
		return errors.New("the plan's restore is not the one that results from your evidence")
	}
	// The checks of the later steps rely on the plan's sharing.
	epoch, kcv := RestoredSharing(state)
	return cmp.Or(
		verify.Equal("epoch", p.Doc.Epoch, epoch), verify.Equal("DKEK", p.Doc.KCV, kcv), own.CheckTime(time.Now()))
}

// RestoredSharing returns the epoch and the check value of the current sharing in state, as a plan specifies them.
func RestoredSharing(state *fsm.View) (epoch uint64, kcv string) {
	sharing, ok := state.ProvenSharing()
	if !ok {
		return 0, ""
	}
	return sharing.Plan.Epoch, sharing.KCV.String()
}

// SignRestore returns the approver's signature of the statement with which p begins, provided that [CheckRestore]
// passes and that the state is valid.
func SignRestore(
	ctx context.Context, s *session.Session, p *plan.Plan, own *fsm.RestoreStatement, state *fsm.View,
) ([]byte, error) {
	if err := CheckRestore(p, own, state); err != nil {
		return nil, err
	}
	if err := own.CheckState(state); err != nil {
		return nil, err
	}
	approval, err := s.SignStatement(ctx, fsm.DomainRestore, p.RestoreTerms().Statement)
	return approval.Signature, err
}

// AwaitsRestore reports whether p begins with a restore that the approver's cluster file has yet to follow.
func AwaitsRestore(s *session.Session, p *plan.Plan) bool {
	return p.RestoreTerms() != nil && s.Trust.Incarnation() < p.Doc.Incarnation
}

// IsOfPinnedCluster reports whether p has the ID in the approver's cluster file. Until a new cluster has been restored,
// the file has none, and any plan that restores one qualifies: [CheckRestore] compares its ID with the evidence.
func IsOfPinnedCluster(s *session.Session, p *plan.Plan) bool {
	pinned := s.Trust.File.Cluster.ID
	return p.Doc.Cluster == pinned || (pinned == "" && p.RestoresNewCluster())
}
