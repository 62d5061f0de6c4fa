package verbs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// Rekey is the [Procedure] that replaces the DKEK. Package operator explains the fields. The steps are:
//
//  1. Deal: generate a new DKEK and distribute its shares.
//  2. Rewrap: wrap every key under the new DKEK.
//  3. Refill: erase each device and provision it with the new DKEK.
//  4. Drop: wait for the leader to discard the keys that are wrapped under the former DKEK.
//  5. Retire: erase the shares of the former DKEK. This step is the separate procedure [Retire].
type Rekey struct {
	Before        string
	Resume        bool
	Hosts         api.RekeyHosts
	WithoutEscrow bool
	AcceptOutage  bool
	Terms         api.CeremonyTerms
}

// rekeyer is the execution of a [Rekey]. It reads the rekey's progress from the cluster before each step.
type rekeyer struct {
	Rekey
	*Verbs
	hasStepped bool           // step has run before, so it must not start another rekey
	confirmed  api.RekeyHosts // the rewrap hosts that the caller confirmed before the deal
	refilling  []string       // the names of the members that the current step provisions

	addsBackups     bool // if Before is incomplete at the deal, write another backup instead of failing
	noEscrowFollows bool // the caller will not create an escrow of the new DKEK
}

func (p Rekey) start(v *Verbs) execution {
	if p.AcceptOutage {
		p.Terms.Reason = marker.WithOutage(p.Terms.Reason)
	}
	return &rekeyer{Rekey: p, Verbs: v}
}

// outageField returns the value for a request's AcceptOutage field. An older cluster does not support the field, and
// relies on the marker phrase in the reason instead.
func (r *rekeyer) outageField(st api.Status) bool {
	return r.AcceptOutage && st.CommandVersion >= fsm.RequestFlagsSince
}

// CheckRekey returns what would block a rekey with these options.
func (v *Verbs) CheckRekey(ctx context.Context, p Rekey) (api.RekeyCheck, error) {
	r := rekeyer{Rekey: p, Verbs: v}
	st, err := r.RekeyStatus(ctx)
	if err != nil {
		return api.RekeyCheck{}, err
	}
	found, err := r.findObstacles(ctx, st.DKEK.Rekey)
	if lostErr := r.checkLostDevices(st); lostErr != nil {
		found.Obstacles = append(found.Obstacles, lostErr.Error()+": "+session.Hint(lostErr))
	}
	return found, err
}

// checkLostDevices returns an error if the nodes would refuse the next deal or refill because of a lost device. Their
// own check reports that only as a warning, since it does not receive the reason that can override the refusal.
func (r *rekeyer) checkLostDevices(st api.Status) error {
	return verify.NoLostDeviceGetsDKEK(st, r.Terms.Reason, func(id string) bool {
		switch rekey := st.DKEK.Rekey; rekey.Step {
		case api.RekeyDone, api.RekeyDeal:
			return true
		case api.RekeyRefill:
			return slices.Contains(rekey.NotRefilled, wire.MemberDevice(st, id).Name)
		}
		return false
	})
}

// findObstacles runs a node's rekey check, and reclassifies its obstacles and warnings according to r's options.
func (r *rekeyer) findObstacles(ctx context.Context, rekey *api.Rekey) (api.RekeyCheck, error) {
	found, err := r.Client.DKEKRekeyCheck(r.WithTrace(ctx), r.Hosts)
	if retry.IsUnknownRoute(err) {
		return found, hints.Wrap("upgrade every member first: docs/tasks/upgrade.md",
			errors.New("the node that answers is too old to replace the DKEK"))
	}
	if r.AcceptOutage {
		isOutage := func(text string) bool { return slices.Contains(found.Outages, text) }
		found.Obstacles = slices.DeleteFunc(found.Obstacles, isOutage)
		found.Warnings, found.Outages = append(found.Warnings, found.Outages...), nil
	}
	// The warning of a missing escrow is dropped if the caller waives it, and is an obstacle once the refill is next.
	at := slices.IndexFunc(found.Warnings, verify.EscrowDueMatcher(found))
	if at >= 0 && (r.WithoutEscrow || verify.IsRekeyAwaitingEscrow(rekey)) {
		if !r.WithoutEscrow {
			found.Obstacles = append(found.Obstacles, found.Warnings[at])
		}
		found.Warnings = slices.Delete(found.Warnings, at, at+1)
	}
	return found, err
}

// step starts a rekey, or advances the one in progress.
func (r *rekeyer) step(ctx context.Context) (state State, err error) {
	st, err := r.RekeyStatus(ctx)
	if err != nil {
		return state, err
	}
	rekey := st.DKEK.Rekey
	newRequest := !r.hasStepped && !r.isResuming(ctx, st) // if so, any rekey in st belongs to an earlier request
	state.Step = rekey.Step
	r.hasStepped, r.refilling = true, nil
	if newRequest {
		if err := r.checkPreviousRekey(ctx, rekey); err != nil {
			return state, err
		}
	}
	startsRekey := newRequest && rekey.Step == api.RekeyDone && r.Before != ""
	// The retire step is a separate procedure, so reaching it completes this one.
	state.Done = rekey.Step == api.RekeyRetire || (rekey.Step == api.RekeyDone && !startsRekey)
	if state.Done {
		if st.StateAgeSeconds != 0 { // a stale node may have missed a later rekey
			return State{}, retry.StaleReadError()
		}
		return state, nil
	}
	if err := verify.SharesNotLost(st); err != nil {
		return state, err
	}
	if startsRekey {
		c, err := r.deal(ctx, st)
		return stateOf(api.RekeyDeal, c), err
	}
	r.Infof("step %d of 5: %s", rekey.Number, rekey.Step)
	switch {
	case len(rekey.Ceremonies) > 0:
		state.Ceremonies, err = r.resumeCeremonies(ctx, st)
	case rekey.Step == api.RekeyDeal:
		err = session.NewBlocked(session.GuardObstacle,
			"run nodectl dkek drill --node NODE for each holder with a scratch device, then this again",
			fmt.Errorf("the new DKEK of epoch %d waits for its proof", st.DKEK.Unproven))
	case rekey.Step == api.RekeyRewrap:
		c, err := r.rewrap(ctx, st)
		return stateOf(rekey.Step, c), err
	case rekey.Step == api.RekeyRefill:
		return r.refill(ctx, st)
	case rekey.Step == api.RekeyDrop:
		state.Waiting, err = dropProgress(st)
	default:
		err = fmt.Errorf("the rekey is at the unknown step %.40q", rekey.Step)
	}
	return state, err
}

// stateOf returns the state of a step that has opened c. If c is zero, the state has no ceremonies.
func stateOf(step string, c api.Ceremony) State {
	if c.ID == "" {
		return State{Step: step}
	}
	return State{Step: step, Ceremonies: []api.Ceremony{c}}
}

// wait waits for the step's ceremonies, and then for the work that the nodes do in the background.
func (r *rekeyer) wait(ctx context.Context, state *State) error {
	for i, c := range state.Ceremonies {
		c, err := r.Wait(ctx, c)
		state.Ceremonies[i] = c
		switch {
		case err != nil && ctx.Err() != nil:
			return hints.Wrap("the ceremony goes on without you: run nodectl dkek rekey again", ctx.Err())
		case err != nil && c.State == api.CeremonyFailed:
			return hints.Wrap(rekeyFailureHint(c), err)
		case err != nil:
			return err
		}
	}
	switch {
	case state.Step == api.RekeyDrop:
		const stallHint = "the leader drops nothing while a device is being filled, or too few holders answer"
		return r.poll(ctx, stallHint, dropProgress)
	case state.Waiting != "": // a hardware device is still loading its keys
		return r.poll(ctx, "no further device is erased until then", verify.KeyLoadingProgress)
	case r.refilling != nil:
		return r.poll(ctx, "a node has not reported its device", r.refillProgress)
	}
	return nil
}

// dropProgress describes how many former wrapped keys the leader has yet to drop. Outside the drop step it returns "".
func dropProgress(st api.Status) (string, error) {
	if rekey := st.DKEK.Rekey; rekey.Step == api.RekeyDrop {
		return fmt.Sprintf("dropping the former wrapped keys: %d left", rekey.FormerBlobs), nil
	}
	return "", nil
}

// StallTimeout is how long a rekey waits for the nodes' background work while it shows no progress.
const StallTimeout = 2 * time.Minute

// poll repeatedly passes the cluster status to progress and displays the resulting text, until that text is empty. If
// the text does not change for StallTimeout, poll returns an error with stallHint.
func (r *rekeyer) poll(ctx context.Context, stallHint string, progress func(api.Status) (string, error)) error {
	defer r.ShowIdle()
	last, changed := "", time.Now()
	for pause := 50 * time.Millisecond; ; pause = min(2*pause, time.Second) {
		text := "waiting for a node that answers"
		st, err := r.RekeyStatus(ctx)
		if err == nil {
			if text, err = progress(st); err != nil {
				return err
			}
			if text == "" {
				return nil
			}
		} else if !retry.IsTransient(err) {
			return err
		}
		r.ShowProgress(text)
		if text != last {
			last, changed = text, time.Now()
		} else if time.Since(changed) > StallTimeout {
			return hints.Wrap(stallHint+": see nodectl cluster status, and run this again",
				fmt.Errorf("no progress for %s: %s", words.Duration(StallTimeout), text))
		}
		if err := retry.Sleep(ctx, pause); err != nil {
			return err
		}
	}
}

// RekeyStatus returns the cluster's status, in which DKEK.Rekey is never nil.
func (v *Verbs) RekeyStatus(ctx context.Context) (api.Status, error) {
	st, err := v.Client.ClusterStatus(v.WithPollTrace(ctx))
	st.DKEK.Rekey = cmp.Or(st.DKEK.Rekey, &api.Rekey{Step: api.RekeyDone})
	return st, err
}

// rekeyFailureHint explains how to continue a rekey after its ceremony c has failed.
func rekeyFailureHint(c api.Ceremony) string {
	see := "see nodectl ceremony show " + c.ID
	if causes.ReplacesDKEK(c) {
		return see + "; the DKEK was not replaced: nodectl dkek rekey --before FILE, " +
			"with a new FILE, opens the step again"
	}
	return see + "; nodectl dkek rekey opens the step again"
}

// failedDealWarning returns a warning if the most recent deal failed, and "" otherwise. list is ordered newest first.
func failedDealWarning(list []api.Ceremony) string {
	last := slices.IndexFunc(list, causes.ReplacesDKEK)
	if last < 0 || list[last].State != api.CeremonyFailed {
		return ""
	}
	return fmt.Sprintf("the last attempt at a rekey failed (%s): %s", describe.CeremonyState(list[last]),
		rekeyFailureHint(list[last]))
}

// warnOfFailedDeal warns if the most recent deal failed. The status may then show an earlier rekey as done, which the
// operator could mistake for the latest attempt.
func (r *rekeyer) warnOfFailedDeal(ctx context.Context) {
	list, err := r.ListCeremonies(ctx, api.CeremonyListQuery{})
	if err != nil {
		r.Warnf("it is not known whether the last attempt at a rekey failed: %s", api.Plain(err.Error()))
	} else if warning := failedDealWarning(list); warning != "" {
		r.Warnf("%s", warning)
	}
}
