package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
)

func (v *planView) isPast(ctx context.Context, s rekeyTerms, stage string) (bool, error) {
	st, err := v.status(ctx)
	return rekeyIsPast(st, s.Former, stage), err
}

// newestBackup returns the path of the last backup that completeBefore has written, or else that of the first.
func (r *planRun) newestBackup(s rekeyTerms) string {
	first := filepath.Join(r.options.Folder, s.backupName())
	newest := first
	for n := 2; !isAbsent(fmt.Sprintf("%s.%d", first, n)); n++ {
		newest = fmt.Sprintf("%s.%d", first, n)
	}
	return newest
}

// rekeyFor returns the procedure for a step, and the status. It waives no guard.
func (r *planRun) rekeyFor(ctx context.Context, at *planned, s rekeyTerms) (rekeyProcedure, api.Status, error) {
	p := rekeyProcedure{Before: filepath.Join(r.options.Folder, s.backupName()), Terms: at.ceremonyTerms()}
	for _, other := range at.plan.steps {
		if rewrap, ok := other.step.(*rewrapStep); ok {
			p.Hosts = api.RekeyHosts{Writer: rewrap.Writer, Checker: rewrap.Checker}
		}
	}
	st, err := r.verbsFor(at).rekeyStatus(ctx)
	return p, st, cmp.Or(err, checkNotLost(st))
}

type dealRunner struct{ *dealStep }

func (s *dealRunner) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	return v.isPast(ctx, s.rekeyTerms, api.RekeyDeal)
}

func (s *dealRunner) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, _ error) {
	rekey, st, err := r.rekeyFor(ctx, at, s.rekeyTerms)
	if err != nil {
		return none, err
	}
	if err := r.gate.checkAtMajority(ctx, s.checkRefills); err != nil {
		return none, err
	}
	return r.verbsFor(at).dealDKEK(ctx, rekey, st, at.plan.settles(safety.EscrowStop))
}

// checkRefills refuses a deal whose refills would stop, since no key could be made from then on.
func (s *dealRunner) checkRefills(st api.Status) error {
	st.DKEK.KCV, st.DKEK.Rekey = "", &api.Rekey{FormerKCV: s.Former, FormerThreshold: s.Threshold}
	refills := refillsOf(st)
	stops := slices.Concat(refills.Unavailable, refills.Failures)
	if len(refills.Hardware) > 1 {
		stops = append(stops, refills.Failing()...)
	}
	if len(stops) == 0 {
		return nil
	}
	return blocked(GuardDevices, "do what that says, and give the same command again; nodectl dkek rekey begins regardless",
		errors.New("the DKEK is not replaced yet, because the rekey would stop half way: "+strings.Join(stops, "; ")))
}

type rewrapRunner struct{ *rewrapStep }

func (s *rewrapRunner) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	return v.isPast(ctx, s.rekeyTerms, api.RekeyRewrap)
}

func (s *rewrapRunner) do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error) {
	rekey, st, err := r.rekeyFor(ctx, at, s.rekeyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	return r.verbsFor(at).rewrapKeys(ctx, rekey, st)
}

type refillRunner struct{ *refillStep }

func (s *refillRunner) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	st, err := v.status(ctx)
	return rekeyIsPast(st, s.Former, api.RekeyRewrap) && isFilled(st, s.Node), err
}

func (s *refillRunner) do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error) {
	if err := r.gate.guard(ctx, at, nil); err != nil {
		return api.Ceremony{}, err
	}
	return (&provisionRunner{&s.provisionStep}).do(ctx, r, at)
}

type dropRunner struct{ *dropStep }

func (s *dropRunner) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	return v.isPast(ctx, s.rekeyTerms, api.RekeyDrop)
}

func (s *dropRunner) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, _ error) {
	_, st, err := r.rekeyFor(ctx, at, s.rekeyTerms)
	if err == nil && !rekeyIsPast(st, s.Former, api.RekeyDrop) {
		err = stepWaits(st.DKEK.Rekey.Todo)
	}
	return none, err
}

type retireRunner struct{ *retireStep }

func (s *retireRunner) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	return v.isPast(ctx, s.rekeyTerms, api.RekeyRetire)
}

func (s *retireRunner) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, _ error) {
	before := r.newestBackup(s.rekeyTerms)
	if isAbsent(before) {
		return none, blocked(GuardBackup,
			"copy the backup from before the rekey there; if it is lost, see docs/tasks/rekey.md",
			fmt.Errorf("%s does not exist", before))
	}
	state, err := r.verbsFor(at).retireDKEK(ctx, retireProcedure{
		Before: before, After: r.backupPath(at), Holders: s.Holders, Threshold: s.Threshold, Terms: at.ceremonyTerms(),
	})
	if err != nil || state.Done {
		return none, err
	}
	return state.Ceremonies[0], nil
}
