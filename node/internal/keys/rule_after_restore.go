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

// ruleAgain is the pause before a caller that waits looks again whether a rule is back in the log.
const ruleAgain = time.Second

// awaitRule returns nil when the log has every rule of a key that members have pinned and that
// demands approvals. Until then the log would permit what the rule forbids. It waits as long as the
// context's Asking says.
func (k *Keys) awaitRule(ctx context.Context, name string) error {
	asking := askingOf(ctx)
	for began := time.Now(); ; {
		err := k.ruleInLog(ctx, name)
		if !errors.Is(err, &api.Error{Code: api.CodeNoQuorum}) || time.Since(began) >= asking.Wait || k.awaitChange(ctx, nil, ruleAgain) != nil {
			return err
		}
	}
}

func (k *Keys) ruleInLog(ctx context.Context, name string) error {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	view, err := k.viewForChange(ctx)
	switch {
	case err != nil:
		return err
	case k.rules.Guards(view, name):
		return k.rules.Complete(ctx, view, name)
	case k.rules.GuardedElsewhere(ctx, view, name, false):
		return approval.NotBack(name)
	}
	// A rule that demands nothing need not be in the log, but its later return would void the key's ceremonies.
	_ = k.rules.Complete(ctx, view, name)
	return nil
}

// viewForChange returns the newest state, for a check before a change is proposed. Its error says that
// nothing was changed.
func (k *Keys) viewForChange(ctx context.Context) (*fsm.View, error) {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	view, err := k.node.LatestView(ctx)
	if err != nil && !errors.Is(err, replog.ErrPutBack) {
		return nil, replog.NotAppended(err)
	}
	return view, err
}
