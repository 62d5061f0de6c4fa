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
func (r *Keys) awaitRule(ctx context.Context, name string) error {
	asking := askingOf(ctx)
	for began := time.Now(); ; {
		err := r.ruleInLog(ctx, name)
		if !errors.Is(err, &api.Error{Code: api.CodeNoQuorum}) || time.Since(began) >= asking.Wait || r.awaitChange(ctx, nil, ruleAgain) != nil {
			return err
		}
	}
}

func (r *Keys) ruleInLog(ctx context.Context, name string) error {
	ctx, cancel := local.WithProposeTime(ctx)
	defer cancel()
	view, err := r.viewForChange(ctx)
	switch {
	case err != nil:
		return err
	case r.rules.Guards(view, name):
		return r.rules.Complete(ctx, view, name)
	case r.rules.GuardedElsewhere(ctx, view, name, false):
		return approval.NotBack(name)
	}
	return nil
}

// viewForChange returns the newest state, for a check before a change is proposed. Its error says that
// nothing was changed.
func (r *Keys) viewForChange(ctx context.Context) (*fsm.View, error) {
	ctx, cancel := local.WithProposeTime(ctx)
	defer cancel()
	view, err := r.node.Consistent(ctx)
	if err != nil && !errors.Is(err, replog.ErrPutBack) {
		return nil, replog.NotAppended(err)
	}
	return view, err
}

func incarnationOf(view *fsm.View) uint64 {
	if cluster, ok := view.Cluster(); ok {
		return cluster.Incarnation
	}
	return 0
}
