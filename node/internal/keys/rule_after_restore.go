package keys

import (
	"context"
	"errors"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Returning the cluster to an older backup can remove a key's approval rule from the replicated state,
// which would then permit what the rule forbids. Members therefore pin rules: each one stores the rules
// that it has verified on its own disk, and proposes those that the state has lost. In this file, that
// repair is called restoring the rule. A request that depends on a lost rule waits for it, or fails.

// rulePollInterval is how often a waiting caller checks whether a rule has been restored.
const rulePollInterval = time.Second

// awaitRuleRestored calls [Keys.ensureRuleInLog] for the named key. While the rule is yet to be
// restored, it retries for as long as the [ApprovalOptions] in ctx allow the caller to wait. It
// returns the result of the last attempt.
func (k *Keys) awaitRuleRestored(ctx context.Context, name string) error {
	options := approvalOptionsFrom(ctx)
	start := time.Now()
	for {
		err := k.ensureRuleInLog(ctx, name)
		// approval.RuleNotRestoredError has no type of its own, and is recognised by its code, CodeNoQuorum.
		retryable := errors.Is(err, &api.Error{Code: api.CodeNoQuorum})
		if !retryable || time.Since(start) >= options.Wait {
			return err
		}
		if waitErr := k.awaitStateChange(ctx, nil /* no channel: just sleep */, rulePollInterval); waitErr != nil {
			return err
		}
	}
}

// ensureRuleInLog checks that the latest replicated state has the named key's pinned rule, if that rule
// requires approvals. If the state has lost a rule that this node has pinned, the node tries to restore
// it; see [approval.PinnedRules.RestoreIfMissing] for the errors.
//
// This node may have been offline when the rule was set, and so never have pinned it. It therefore also
// queries the other members. If one reports the rule as lost, the error is an [approval.RuleNotRestoredError].
func (k *Keys) ensureRuleInLog(ctx context.Context, name string) error {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	view, err := k.latestViewForChange(ctx)
	if err != nil {
		return err
	}
	if k.rules.IsRuleMissing(view, name) {
		return k.rules.RestoreIfMissing(ctx, view, name)
	}
	peerReportsLoss := k.rules.PeerReportsRuleMissing(ctx, view, name, false /* matchSuffix */)
	if peerReportsLoss {
		return approval.RuleNotRestoredError(name)
	}

	// The checks above ignore a lost rule that requires no approvals, such as the record of a rule's
	// removal. Such a rule need not block the request, so the error is ignored. It is still best restored
	// now: a ceremony for the key refers to the rule that was current when the ceremony was opened, and
	// would become void if the lost rule were restored afterwards.
	_ = k.rules.RestoreIfMissing(ctx, view, name)
	return nil
}

// latestViewForChange returns the latest state, confirmed by a quorum, for a check that precedes a
// proposal. Since nothing has been proposed yet, an error is wrapped in [replog.ErrNotAppended], from which
// the caller learns that nothing was changed.
//
// [replog.ErrHostRestored] implies that already, and is not wrapped. It means that the host program was
// restored from a backup, and that the node refuses all changes.
func (k *Keys) latestViewForChange(ctx context.Context) (*fsm.View, error) {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	view, err := k.node.LatestView(ctx)
	if err != nil && !errors.Is(err, replog.ErrHostRestored) {
		return nil, replog.WrapNotAppended(err)
	}
	return view, err
}
