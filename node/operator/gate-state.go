package operator

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// lagTime is how long the gate waits for members that do not yet show what another member does.
	lagTime = 10 * time.Second
	// checkLifetime is how long the members' answers about a ceremony count. After that, the gate asks again.
	checkLifetime = time.Second
)

// checkOpen has the checks that need answers of the members.
func (g *gate) checkOpen(ctx context.Context, at *planned, c api.Ceremony, o *fsm.Open) error {
	done, err := g.checkOrder(ctx, at)
	if err != nil {
		return err
	}
	if time.Since(g.checked[exactCeremony{c.ID, string(c.Open)}]) < checkLifetime && at.index >= done {
		return nil
	}
	err = g.checkPinned(ctx, at, c, o)
	if err == nil {
		err = checkStep(at, o)
	}
	if err == nil {
		err = g.checkState(ctx, at, o)
	}
	// Other approvers may have completed the step meanwhile, and then the checks above fail for a harmless reason.
	if loggedErr := g.checkLogged(ctx, c); err == nil || errors.Is(loggedErr, errOvertaken) {
		return loggedErr
	}
	return err
}

// checkOrder checks that all steps before the group of a step are done. It returns how many are.
func (g *gate) checkOrder(ctx context.Context, at *planned) (done int, _ error) {
	reached, err := g.state.poll(ctx, lagTime, func() (_ bool, err error) {
		done, err = g.state.stepsDone(ctx, at.first)
		return done >= at.first, err
	})
	if err == nil && !reached {
		return done, fmt.Errorf("%s must be done first", g.plan.steps[done])
	}
	return done, err
}

// checkPinned compares an Open with the cluster file.
func (g *gate) checkPinned(ctx context.Context, at *planned, c api.Ceremony, o *fsm.Open) error {
	set, err := g.session.pinnedOperators(ctx)
	if err != nil {
		return err
	}
	if err := g.refreshPins(ctx, at); err != nil {
		return err
	}
	return checkPins(g.session.trust, set, c.ID, o)
}

// refreshPins updates the pinned members, except for a change of the policy, a client or a key. A plan may have
// hundreds of those, none of which moves a share, and checkNodes compares their nodes with the plan.
func (g *gate) refreshPins(ctx context.Context, at *planned) error {
	if _, ok := at.step.(changeStep); ok {
		return nil
	}
	return g.session.trust.Refresh(ctx)
}

// checkState checks that a step is still due, and that its shares are those of the planned sharing.
func (g *gate) checkState(ctx context.Context, at *planned, o *fsm.Open) error {
	if due, err := g.state.isDue(ctx, at); err != nil || !due {
		return cmp.Or(err, errors.New("the step is already done"))
	}
	if err := checkSource(at, o); err != nil || o.Source == (fsm.SharingRef{}) {
		return err
	}
	kcv := o.Source.KCV.String()
	inForce, err := g.state.majority(ctx, func(ctx context.Context) (bool, error) {
		now, err := g.session.client.DKEKStatus(ctx)
		return now.Epoch == o.Source.Epoch && now.KCV == kcv, err
	})
	if err != nil || !inForce {
		return cmp.Or(err, fmt.Errorf("it uses the shares of epoch %d, which are not in force", o.Source.Epoch))
	} else if at.rekeyed {
		return g.state.recordNewKCV(kcv)
	}
	return nil
}

// checkLogged checks that a majority has these exact bytes in its log, waiting for approvals. So the replicated state
// has checked what a node is free to choose, and no node can collect signatures for a ceremony that it keeps hidden.
func (g *gate) checkLogged(ctx context.Context, c api.Ceremony) error {
	shows := func(open bool) (bool, error) {
		return g.state.majority(ctx, func(ctx context.Context) (bool, error) {
			shown, err := g.session.client.CeremonyShow(ctx, api.CeremonyQuery{ID: c.ID})
			if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
				return false, nil
			}
			return bytes.Equal(shown.Open, c.Open) && (shown.State == api.CeremonyOpen) == open, err
		})
	}
	logged, err := g.state.poll(ctx, lagTime, func() (bool, error) {
		open, err := shows(true)
		if !open {
			if ended, _ := shows(false); ended {
				return false, errOvertaken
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

// checkAhead asks the members about several ceremonies before the first is signed. It stops at an error, which the
// gate finds again and reports.
func (g *gate) checkAhead(ctx context.Context, ceremonies []api.Ceremony) {
	g.checked = map[exactCeremony]time.Time{}
	if len(ceremonies) < 2 {
		return
	}
	began := time.Now()
	for _, c := range ceremonies {
		asked := time.Now()
		at, o, err := g.checkWithPlan(c, nil)
		if err != nil || !at.inRound() || asked.Sub(began) > checkLifetime/2 || g.checkOpen(ctx, at, c, o) != nil {
			return
		}
		g.checked[exactCeremony{c.ID, string(c.Open)}] = asked
	}
}
