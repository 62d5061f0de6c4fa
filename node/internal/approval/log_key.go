package approval

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A host program that embeds a node can supply the Raft log that the node uses, and can protect that log
// with one of the cluster's keys, the log key. If the log key is disabled or has an approval rule, the
// program cannot start: it needs the key to open the log, but enabling the key or approving its use
// requires the log.
//
// To break the deadlock, people sign a statement offline. For a limited time, it lets the program use the
// log key even though the key is disabled or its use is not approved. This file creates and checks such
// statements, and package recovery verifies the signatures.
//
// The statement reuses the format of a recovery plan: it is an [fsm.RecoverStatement] with LogKey set.
// That is why error messages call it a plan.

// logKeySigners returns who must sign a statement for the named key. By default, the signers are the
// pinned operators. If the key's pinned rule requires approvals, they are the rule's active approvers
// instead. An [fsm.OperatorSet] describes both cases: Operators lists who may sign, and Approvals is how
// many of them must.
//
// stateHash covers the key's ID, the pinned operator set, and the rule if it requires approvals. A
// statement contains this hash, and so becomes invalid when any of them changes.
func (r *PinnedRules) logKeySigners(
	view *fsm.View, name string,
) (signers fsm.OperatorSet, stateHash dkek.Hash, err error) {
	key, ok := view.Key(name)
	if !ok {
		return signers, stateHash, local.NotFound(
			"this node's copy of the cluster state has no key %s", local.QuoteInput(name))
	}
	// All versions of a key have the same rule, so the newest one will do. RuleFor uses the version only to
	// detect a forged state, in which a version of a key that requires approvals appears under another name.
	version, _ := view.Version(key.ID, key.Newest)
	pinnedRule, err := r.RuleFor(view, key, version)
	if err != nil {
		return signers, stateHash, err
	}

	signers = r.operators.Current()
	operatorsHash := signers.Digest()
	var ruleHash dkek.Hash
	if pinnedRule.RequiresApproval() {
		// Approvers can expire.
		signers.Operators = view.ApproversAt(pinnedRule.Rule, signers, r.node.CurrentLogTime(view))
		signers.Approvals = pinnedRule.Rule.Approvals
		ruleHash = pinnedRule.Ref().Hash
	}
	return signers, sha256.Sum256(slices.Concat(key.ID[:], operatorsHash[:], ruleHash[:])), nil
}

// NewLogKeyStatement returns an unsigned statement for the named key. It also returns who must sign the
// statement and how many of them, in the form of an [fsm.KeyRule] for display.
func (r *PinnedRules) NewLogKeyStatement(
	view *fsm.View, name, reason string,
) (*fsm.RecoverStatement, fsm.KeyRule, error) {
	signers, stateHash, err := r.logKeySigners(view, name)
	if err != nil {
		return nil, fsm.KeyRule{}, err
	}
	statement := &fsm.RecoverStatement{
		Cluster: signers.Cluster,
		Node:    r.node.ID(),
		Reason:  reason,
		State:   stateHash,
		Time:    r.node.Now().UnixMilli(),
		LogKey:  name,
	}
	return statement, fsm.KeyRule{Approvals: signers.Approvals, Approvers: signers.Operators}, nil
}

// CheckLogKeyStatement checks that statement is still valid, and returns who must have signed it. It
// does not verify any signature.
//
// A statement becomes invalid when the stateHash of [PinnedRules.logKeySigners] changes, or when its time
// differs from this node's clock by more than [fsm.MaxCeremonyTTL].
func (r *PinnedRules) CheckLogKeyStatement(view *fsm.View, statement *fsm.RecoverStatement) (fsm.OperatorSet, error) {
	if statement.LogKey == "" {
		return fsm.OperatorSet{}, errors.New("the plan does not specify a log key: " +
			"check that you passed the right plan file")
	}
	signers, stateHash, err := r.logKeySigners(view, statement.LogKey)
	if err != nil {
		return signers, err
	}
	if stateHash != statement.State {
		return signers, errors.New(
			"the key, its approval rule or the operators do not match the plan: create a new plan")
	}
	if age := r.node.Now().Sub(time.UnixMilli(statement.Time)); age.Abs() > fsm.MaxCeremonyTTL {
		return signers, fmt.Errorf("the plan is valid for %v, but is %v old: create a new plan",
			words.Duration(fsm.MaxCeremonyTTL), words.Duration(age.Round(time.Minute)))
	}
	return signers, nil
}
