package gate

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

const (
	// LagTimeout is how long the gate waits for members that do not yet show what another member does.
	LagTimeout = 10 * time.Second
	// precheckTTL is how long the members' answers about a ceremony count. After that, the gate asks again.
	precheckTTL = time.Second
)

// checkAgainstCluster has the checks that need answers of the members.
func (g *Gate) checkAgainstCluster(ctx context.Context, step *plan.Step, c api.Ceremony, o *fsm.CeremonyRequest) error {
	done, err := g.awaitEarlierSteps(ctx, step)
	if err != nil {
		return err
	}
	if step.Index >= done && g.hasRecentPrecheck(c) {
		return nil // the same bytes have just passed all checks below, and the step is not known to be done since
	}
	err = g.checkAgainstClusterFile(ctx, step, c, o)
	if err == nil {
		err = CheckStepTerms(step, o)
	}
	if err == nil {
		err = g.checkPendingAndSource(ctx, step, o)
	}
	if err == nil {
		return g.awaitCeremonyInLog(ctx, c)
	}
	// Other approvers may have completed the step meanwhile, and then the checks above fail for a harmless reason.
	if loggedErr := g.awaitCeremonyInLog(ctx, c); errors.Is(loggedErr, ErrApprovalsClosed) {
		return loggedErr
	}
	return err
}

// hasRecentPrecheck reports whether Precheck has put these exact bytes through checkAgainstCluster within precheckTTL.
func (g *Gate) hasRecentPrecheck(c api.Ceremony) bool {
	asked, passed := g.precheckedAt[precheckKey{c.ID, string(c.Open)}]
	return passed && time.Since(asked) < precheckTTL
}

// awaitEarlierSteps checks that all steps before the group of a step are done. It returns how many are.
func (g *Gate) awaitEarlierSteps(ctx context.Context, step *plan.Step) (done int, _ error) {
	reached, err := g.Env.Poll(ctx, LagTimeout, func() (_ bool, err error) {
		done, err = g.Env.SyncCompletedSteps(ctx, step.First)
		return done >= step.First, err
	})
	if err == nil && !reached {
		return done, fmt.Errorf("%s must be done first", g.Plan.Steps[done])
	}
	return done, err
}

// checkAgainstClusterFile compares an Open with the cluster file.
func (g *Gate) checkAgainstClusterFile(ctx context.Context, step *plan.Step, c api.Ceremony, o *fsm.CeremonyRequest) error {
	set, err := g.Session.PinnedOperators(ctx)
	if err != nil {
		return err
	}
	if err := g.RefreshMembersForStep(ctx, step); err != nil {
		return err
	}
	return verify.AgainstClusterFile(g.Session.Trust, set, c.ID, o)
}

// RefreshMembersForStep updates the pinned members, except for a change of the policy, a client or a key. A plan may have
// hundreds of those, none of which moves a share, and CheckParticipants compares their nodes with the plan.
func (g *Gate) RefreshMembersForStep(ctx context.Context, step *plan.Step) error {
	if _, ok := step.Terms.(plan.Change); ok {
		return nil
	}
	return g.Session.Trust.Refresh(ctx)
}

// checkPendingAndSource checks that a step is still due, and that its shares are those of the planned sharing.
func (g *Gate) checkPendingAndSource(ctx context.Context, step *plan.Step, o *fsm.CeremonyRequest) error {
	if due, err := g.Env.IsStepPending(ctx, step); err != nil || !due {
		return cmp.Or(err, errors.New("the step is already done"))
	}
	if err := CheckSourceSharing(step, o); err != nil {
		return err
	} else if o.Source == (fsm.SharingRef{}) {
		return nil // it uses no shares
	}
	kcv := o.Source.KCV.String()
	inForce, err := g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
		now, err := g.Session.Client.DKEKStatus(ctx)
		return now.Epoch == o.Source.Epoch && now.KCV == kcv, err
	})
	if err != nil || !inForce {
		return cmp.Or(err, fmt.Errorf("it uses the shares of epoch %d, which are not in force", o.Source.Epoch))
	} else if step.Rekeyed {
		return g.Env.RecordNewKCV(kcv) // the plan cannot name its new DKEK, so all steps must use the first seen
	}
	return nil
}

// awaitCeremonyInLog checks that a majority has these exact bytes in its log, waiting for approvals. So the replicated state
// has checked what a node is free to choose, and no node can collect signatures for a ceremony that it keeps hidden.
func (g *Gate) awaitCeremonyInLog(ctx context.Context, c api.Ceremony) error {
	shows := func(open bool) (bool, error) {
		return g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
			shown, err := g.Session.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: c.ID})
			if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
				return false, nil
			}
			return bytes.Equal(shown.Open, c.Open) && (shown.State == api.CeremonyOpen) == open, err
		})
	}
	logged, err := g.Env.Poll(ctx, LagTimeout, func() (bool, error) {
		open, err := shows(true)
		if !open {
			if ended, _ := shows(false); ended {
				return false, ErrApprovalsClosed
			}
		}
		return open, err
	})
	if err == nil && !logged {
		return errors.New("no majority of the members has this ceremony")
	}
	return err
}

// precheckKey identifies a ceremony together with the bytes to sign.
type precheckKey struct{ id, request string }

// Precheck asks the members about several ceremonies before the first is signed, since each signature delays
// their next answers. It stops at an error, which Admit finds again and reports.
func (g *Gate) Precheck(ctx context.Context, ceremonies []api.Ceremony) {
	g.precheckedAt = map[precheckKey]time.Time{}
	if len(ceremonies) < 2 {
		return
	}
	began := time.Now()
	for _, c := range ceremonies {
		asked := time.Now()
		outOfTime := asked.Sub(began) > precheckTTL/2 // the first results must still count when they are used
		step, o, err := g.checkAgainstPlan(c, nil)
		if err != nil || !step.InRound() || outOfTime || g.checkAgainstCluster(ctx, step, c, o) != nil {
			return
		}
		g.precheckedAt[precheckKey{c.ID, string(c.Open)}] = asked
	}
}
