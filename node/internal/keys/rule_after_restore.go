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

// A restore from an older backup can remove a key's approval rule from the replicated state, which
// would then permit what the rule forbids. Members therefore pin rules: each one stores the rules
// that it has verified on its own disk, and proposes them again after a restore. The functions in
// this file delay a request until the rule of its key is back in the state.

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
		retryable := errors.Is(err, &api.Error{Code: api.CodeNoQuorum})
		if !retryable || time.Since(start) >= options.Wait {
			return err
		}
		// With a nil channel, awaitStateChange simply sleeps.
		if waitErr := k.awaitStateChange(ctx, nil, rulePollInterval); waitErr != nil {
			return err
		}
	}
}

// ensureRuleInLog checks that the latest state is not missing a pinned rule that requires approvals
// for the named key. If this node has pinned the missing rule, it proposes the rule again. If the
// rule is still missing afterwards, or only another member has pinned it, the error is an
// [approval.RuleNotRestoredError], whose code is [api.CodeNoQuorum].
func (k *Keys) ensureRuleInLog(ctx context.Context, name string) error {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	view, err := k.latestViewForChange(ctx)
	switch {
	case err != nil:
		return err
	case k.rules.IsRuleMissing(view, name):
		return k.rules.RestoreIfMissing(ctx, view, name)
	case k.rules.PeerReportsRuleMissing(ctx, view, name, false): // match the whole name, not a suffix
		return approval.RuleNotRestoredError(name)
	}

	// The state may still be missing a pinned rule that requires no approvals, such as the record of
	// a rule's removal. That need not block the request. Try to restore it now all the same, because
	// restoring it later would void the ceremonies that have been opened for the key by then.
	_ = k.rules.RestoreIfMissing(ctx, view, name)
	return nil
}

// latestViewForChange returns the latest state, confirmed by a quorum, for a check that precedes a
// proposal. It wraps errors in [replog.ErrNotAppended], which tells the caller that nothing was
// changed. Only [replog.ErrHostRestored] is returned as it is.
func (k *Keys) latestViewForChange(ctx context.Context) (*fsm.View, error) {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	view, err := k.node.LatestView(ctx)
	if err != nil && !errors.Is(err, replog.ErrHostRestored) {
		return nil, replog.WrapNotAppended(err)
	}
	return view, err
}
