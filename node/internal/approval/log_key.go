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

// logKeySigners returns who may let the program use a key without the log: the approvers of its rule, or
// else the operators. state identifies the key, its rule and the operators.
func (r *PinnedRules) logKeySigners(view *fsm.View, name string) (signers fsm.OperatorSet, state dkek.Hash, err error) {
	key, ok := view.Key(name)
	if !ok {
		return signers, state, local.NotFound("this node's copy of the state has no key %s", local.QuoteInput(name))
	}
	version, _ := view.Version(key.ID, key.Newest)
	rule, err := r.RuleFor(view, key, version)
	if err != nil {
		return signers, state, err
	}
	signers = r.operators.Current()
	operators, ruled := signers.Digest(), dkek.Hash{}
	if rule.RequiresApproval() {
		present := view.ApproversAt(rule.Rule, signers, view.Now(r.node.Now()))
		signers.Approvals, signers.Operators, ruled = rule.Rule.Approvals, present, rule.Ref().Hash
	}
	return signers, sha256.Sum256(slices.Concat(key.ID[:], operators[:], ruled[:])), nil
}

// NewLogKeyStatement returns what has to be signed so that the program may use a key for its log, and by whom.
func (r *PinnedRules) NewLogKeyStatement(view *fsm.View, name, reason string) (*fsm.RecoverStatement, fsm.KeyRule, error) {
	signers, state, err := r.logKeySigners(view, name)
	if err != nil {
		return nil, fsm.KeyRule{}, err
	}
	return &fsm.RecoverStatement{Cluster: signers.Cluster, Node: r.node.ID(), Reason: reason, State: state, Time: r.node.Now().UnixMilli(), LogKey: name},
		fsm.KeyRule{Approvals: signers.Approvals, Approvers: signers.Operators}, nil
}

// CheckLogKeyStatement returns those who must have signed a statement with a LogKey. It fails if the statement has
// expired, or is of another key, rule or operator set.
func (r *PinnedRules) CheckLogKeyStatement(view *fsm.View, statement *fsm.RecoverStatement) (fsm.OperatorSet, error) {
	if statement.LogKey == "" {
		return fsm.OperatorSet{}, errors.New("the plan is not about a key of the log")
	}
	signers, state, err := r.logKeySigners(view, statement.LogKey)
	if err != nil {
		return signers, err
	}
	if state != statement.State {
		return signers, errors.New("the key, its rule or the operators are not those of the plan: make a new plan")
	}
	if age := r.node.Now().Sub(time.UnixMilli(statement.Time)); age.Abs() > fsm.MaxCeremonyTTL {
		return signers, fmt.Errorf("the plan counts for %v, and is %v old: make a new plan",
			words.Duration(fsm.MaxCeremonyTTL), words.Duration(age.Round(time.Minute)))
	}
	return signers, nil
}
