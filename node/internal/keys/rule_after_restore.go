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

// rulePollInterval is the pause before a caller that waits looks again whether a rule is back in the log.
const rulePollInterval = time.Second

// awaitRuleRestored returns nil when the log has every rule of a key that members have pinned and that
// demands approvals. Until then the log would permit what the rule forbids. It waits as long as the
// context's Asking says.
func (k *Keys) awaitRuleRestored(ctx context.Context, name string) error {
	asking := approvalOptionsFrom(ctx)
	for began := time.Now(); ; {
		err := k.ensureRuleInLog(ctx, name)
		if !errors.Is(err, &api.Error{Code: api.CodeNoQuorum}) || time.Since(began) >= asking.Wait || k.awaitStateChange(ctx, nil, rulePollInterval) != nil {
			return err
		}
	}
}

func (k *Keys) ensureRuleInLog(ctx context.Context, name string) error {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	view, err := k.latestViewForChange(ctx)
	switch {
	case err != nil:
		return err
	case k.rules.IsRuleMissing(view, name):
		return k.rules.RestoreIfMissing(ctx, view, name)
	case k.rules.PeerReportsRuleMissing(ctx, view, name, false):
		return approval.RuleNotRestoredError(name)
	}
	// A rule that demands nothing need not be in the log, but its later return would void the key's ceremonies.
	_ = k.rules.RestoreIfMissing(ctx, view, name)
	return nil
}

// latestViewForChange returns the newest state, for a check before a change is proposed. Its error says that
// nothing was changed.
func (k *Keys) latestViewForChange(ctx context.Context) (*fsm.View, error) {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	view, err := k.node.LatestView(ctx)
	if err != nil && !errors.Is(err, replog.ErrHostRestored) {
		return nil, replog.WrapNotAppended(err)
	}
	return view, err
}
