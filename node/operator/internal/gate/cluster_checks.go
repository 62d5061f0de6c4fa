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
	// LagTime is how long the gate waits for members that do not yet show what another member does.
	LagTime = 10 * time.Second
	// checkLifetime is how long the members' answers about a ceremony count. After that, the gate asks again.
	checkLifetime = time.Second
)

// checkWithMembers has the checks that need answers of the members.
func (g *Gate) checkWithMembers(ctx context.Context, step *plan.Step, c api.Ceremony, o *fsm.CeremonyRequest) error {
	done, err := g.checkOrder(ctx, step)
	if err != nil {
		return err
	}
	if step.Index >= done && g.passedAhead(c) {
		return nil // the same bytes have just passed all checks below, and the step is not known to be done since
	}
	err = g.checkPinned(ctx, step, c, o)
	if err == nil {
		err = CheckStep(step, o)
	}
	if err == nil {
		err = g.checkState(ctx, step, o)
	}
	if err == nil {
		return g.checkLogged(ctx, c)
	}
	// Other approvers may have completed the step meanwhile, and then the checks above fail for a harmless reason.
	if loggedErr := g.checkLogged(ctx, c); errors.Is(loggedErr, ErrNoLongerOpen) {
		return loggedErr
	}
	return err
}

// passedAhead reports whether CheckAhead has put these exact bytes through checkWithMembers within checkLifetime.
func (g *Gate) passedAhead(c api.Ceremony) bool {
	asked, passed := g.checked[exactCeremony{c.ID, string(c.Open)}]
	return passed && time.Since(asked) < checkLifetime
}

// checkOrder checks that all steps before the group of a step are done. It returns how many are.
func (g *Gate) checkOrder(ctx context.Context, step *plan.Step) (done int, _ error) {
	reached, err := g.State.Poll(ctx, LagTime, func() (_ bool, err error) {
		done, err = g.State.StepsDone(ctx, step.First)
		return done >= step.First, err
	})
	if err == nil && !reached {
		return done, fmt.Errorf("%s must be done first", g.Plan.Steps[done])
	}
	return done, err
}

// checkPinned compares an Open with the cluster file.
func (g *Gate) checkPinned(ctx context.Context, step *plan.Step, c api.Ceremony, o *fsm.CeremonyRequest) error {
	set, err := g.Session.PinnedOperators(ctx)
	if err != nil {
		return err
	}
	if err := g.RefreshPins(ctx, step); err != nil {
		return err
	}
	return verify.Pins(g.Session.Trust, set, c.ID, o)
}

// RefreshPins updates the pinned members, except for a change of the policy, a client or a key. A plan may have
// hundreds of those, none of which moves a share, and CheckNodes compares their nodes with the plan.
func (g *Gate) RefreshPins(ctx context.Context, step *plan.Step) error {
	if _, ok := step.Terms.(plan.Change); ok {
		return nil
	}
	return g.Session.Trust.Refresh(ctx)
}

// checkState checks that a step is still due, and that its shares are those of the planned sharing.
func (g *Gate) checkState(ctx context.Context, step *plan.Step, o *fsm.CeremonyRequest) error {
	if due, err := g.State.IsDue(ctx, step); err != nil || !due {
		return cmp.Or(err, errors.New("the step is already done"))
	}
	if err := CheckSource(step, o); err != nil {
		return err
	} else if o.Source == (fsm.SharingRef{}) {
		return nil // it uses no shares
	}
	kcv := o.Source.KCV.String()
	inForce, err := g.State.Majority(ctx, func(ctx context.Context) (bool, error) {
		now, err := g.Session.Client.DKEKStatus(ctx)
		return now.Epoch == o.Source.Epoch && now.KCV == kcv, err
	})
	if err != nil || !inForce {
		return cmp.Or(err, fmt.Errorf("it uses the shares of epoch %d, which are not in force", o.Source.Epoch))
	} else if step.Rekeyed {
		return g.State.RecordNewKCV(kcv) // the plan cannot name its new DKEK, so all steps must use the first seen
	}
	return nil
}

// checkLogged checks that a majority has these exact bytes in its log, waiting for approvals. So the replicated state
// has checked what a node is free to choose, and no node can collect signatures for a ceremony that it keeps hidden.
func (g *Gate) checkLogged(ctx context.Context, c api.Ceremony) error {
	shows := func(open bool) (bool, error) {
		return g.State.Majority(ctx, func(ctx context.Context) (bool, error) {
			shown, err := g.Session.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: c.ID})
			if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
				return false, nil
			}
			return bytes.Equal(shown.Open, c.Open) && (shown.State == api.CeremonyOpen) == open, err
		})
	}
	logged, err := g.State.Poll(ctx, LagTime, func() (bool, error) {
		open, err := shows(true)
		if !open {
			if ended, _ := shows(false); ended {
				return false, ErrNoLongerOpen
			}
		}
		return open, err
	})
	if err == nil && !logged {
		return errors.New("no majority of the members has this ceremony")
	}
	return err
}

// exactCeremony identifies a ceremony together with the bytes to sign.
type exactCeremony struct{ id, open string }

// CheckAhead asks the members about several ceremonies before the first is signed, since each signature delays
// their next answers. It stops at an error, which Admit finds again and reports.
func (g *Gate) CheckAhead(ctx context.Context, ceremonies []api.Ceremony) {
	g.checked = map[exactCeremony]time.Time{}
	if len(ceremonies) < 2 {
		return
	}
	began := time.Now()
	for _, c := range ceremonies {
		asked := time.Now()
		outOfTime := asked.Sub(began) > checkLifetime/2 // the first results must still count when they are used
		step, o, err := g.checkWithPlan(c, nil)
		if err != nil || !step.InRound() || outOfTime || g.checkWithMembers(ctx, step, c, o) != nil {
			return
		}
		g.checked[exactCeremony{c.ID, string(c.Open)}] = asked
	}
}
