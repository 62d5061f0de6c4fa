package verbs

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// Rekey is the [Procedure] that replaces the DKEK. The steps are:
//
//  1. Deal: generate a new DKEK and distribute its shares.
//  2. Rewrap: wrap every key under the new DKEK.
//  3. Refill: erase each device and provision it with the new DKEK.
//  4. Drop: wait for the leader to discard the keys that are wrapped under the former DKEK.
//  5. Retire: erase the shares of the former DKEK. This step is the separate procedure [Retire].
type Rekey struct {
	// Before is the path of the backup that precedes the rekey. Setting it requests a new rekey. If it is empty, the
	// procedure only continues a rekey that is in progress.
	Before        string
	Resume        bool              // a previous call used the same Before, and may have started the rekey already
	Hosts         api.RekeyHosts    // the members that rewrap the keys; a node chooses any that are not specified
	WithoutEscrow bool              // refill the devices even if only the former DKEK has an escrow
	AcceptOutage  bool              // erase a device even if no other device serves its keys in the meantime
	Terms         api.CeremonyTerms // apply to each ceremony
}

// rekeyer is the execution of a [Rekey]. It reads the rekey's progress from the cluster before each step.
type rekeyer struct {
	Rekey
	*Verbs
	hasStepped bool           // step has run before, so it must not start another rekey
	confirmed  api.RekeyHosts // the rewrap hosts that the caller confirmed before the deal
	refilling  []string       // the names of the members that the current step provisions

	// Only [Verbs.DealDKEK], which opens just the first step, sets these options.
	addsBackups     bool // if keys are missing from the backup Before, write another backup instead of failing
	noEscrowFollows bool // no escrow of the new DKEK is planned, so refuse a rekey that would pause for one
}

func (p Rekey) start(v *Verbs) execution {
	return &rekeyer{Rekey: p, Verbs: v}
}

// CheckRekey returns what would block a rekey with these options.
func (v *Verbs) CheckRekey(ctx context.Context, p Rekey) (api.RekeyCheck, error) {
	r := rekeyer{Rekey: p, Verbs: v}
	status, err := r.RekeyStatus(ctx)
	if err != nil {
		return api.RekeyCheck{}, err
	}
	if err := session.CheckNotLostVersion(status, r.Terms.NotLost); err != nil {
		return api.RekeyCheck{}, err
	}
	found, err := r.findObstacles(ctx, status.DKEK.Rekey)
	if lostErr := r.checkLostDevices(status); lostErr != nil {
		found.Obstacles = append(found.Obstacles, lostErr.Error()+": "+session.Hint(lostErr))
	}
	return found, err
}

// checkLostDevices returns an error if the next deal or refill would pass the new DKEK to a member whose device is
// recorded as lost. The nodes refuse such a ceremony, unless r.Terms.NotLost overrides the record.
//
// The test runs locally because the request in findObstacles does not include that list. The node cannot tell whether
// the record will be overridden, and so reports only a warning.
func (r *rekeyer) checkLostDevices(status api.Status) error {
	return verify.NoLostDeviceGetsDKEK(status, r.Terms.NotLost, func(id string) (getsDKEK bool) {
		switch rekey := status.DKEK.Rekey; rekey.Step {
		case api.RekeyDone, api.RekeyDeal: // the whole rekey is still ahead, so every member counts
			return true
		case api.RekeyRefill:
			return slices.Contains(rekey.NotRefilled, wire.MemberDevice(status, id).Name)
		}
		return false
	})
}

// findObstacles runs a node's rekey check, and reclassifies its obstacles and warnings according to r's options.
// An obstacle blocks the rekey, whereas a warning does not.
func (r *rekeyer) findObstacles(ctx context.Context, rekey *api.Rekey) (api.RekeyCheck, error) {
	found, err := r.Client.DKEKRekeyCheck(r.WithTrace(ctx), r.Hosts)
	if r.AcceptOutage {
		// Outages is a subset of Obstacles. The caller accepts them, so they become warnings.
		isOutage := func(text string) bool { return slices.Contains(found.Outages, text) }
		found.Obstacles = slices.DeleteFunc(found.Obstacles, isOutage)
		found.Warnings, found.Outages = append(found.Warnings, found.Outages...), nil
	}
	// A node warns if the rekey will pause before the refill, until the new DKEK has an escrow.
	if i := slices.IndexFunc(found.Warnings, verify.EscrowDueMatcher(found)); i >= 0 {
		if r.WithoutEscrow { // the caller has waived the escrow
			found.Warnings = slices.Delete(found.Warnings, i, i+1)
		} else if verify.IsRekeyAwaitingEscrow(rekey) { // the rekey has reached that pause
			found.Obstacles = append(found.Obstacles, found.Warnings[i])
			found.Warnings = slices.Delete(found.Warnings, i, i+1)
		}
	}
	return found, err
}

// step starts a rekey, or advances the one in progress.
//
// The status shows api.RekeyDone both before a rekey starts and after it ends. To avoid starting a second rekey, step
// starts one only for a new request: the first step of an execution that does not resume a previous call.
func (r *rekeyer) step(ctx context.Context) (state State, err error) {
	status, err := r.RekeyStatus(ctx)
	if err != nil {
		return state, err
	}
	rekey := status.DKEK.Rekey
	newRequest := !r.hasStepped && !r.isResuming(ctx, status)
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
		if status.StateAgeSeconds != 0 { // the node has no contact with a quorum, and may have missed a later rekey
			return State{}, retry.StaleReadError()
		}
		return state, nil
	}
	if err := verify.SharesNotLost(status); err != nil {
		return state, err
	}
	if startsRekey {
		c, err := r.deal(ctx, status)
		return stateOf(api.RekeyDeal, c), err
	}
	r.Infof("step %d of 5: %s", rekey.Number, rekey.Step)
	switch {
	case len(rekey.Ceremonies) > 0:
		state.Ceremonies, err = r.resumeCeremonies(ctx, status)
	case rekey.Step == api.RekeyDeal: // the deal's ceremony has ended, but left the new shares unproven
		err = session.NewBlocked(session.GuardObstacle,
			safety.DrillAdvice(status.DKEK)+", then run this command again",
			fmt.Errorf("the shares of the new DKEK (epoch %d) are not yet verified in a device", status.DKEK.Unproven))
	case rekey.Step == api.RekeyRewrap:
		c, err := r.rewrap(ctx, status)
		return stateOf(rekey.Step, c), err
	case rekey.Step == api.RekeyRefill:
		return r.refill(ctx, status)
	case rekey.Step == api.RekeyDrop:
		state.Waiting, err = dropProgress(status)
	default:
		err = fmt.Errorf("the rekey is at step %.40q, which this version does not recognise; "+
			"upgrade this program to the version that the nodes run", rekey.Step)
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
			return hints.Wrap("the ceremony continues in the cluster; run nodectl dkek rekey to resume", ctx.Err())
		case err != nil && c.State == api.CeremonyFailed:
			return hints.Wrap(rekeyFailureHint(c), err)
		case err != nil:
			return err
		}
	}
	switch {
	case state.Step == api.RekeyDrop:
		const stallHint = "this step pauses while a device is being provisioned or too few share holders respond"
		return r.poll(ctx, stallHint, dropProgress)
	case state.Waiting != "": // a hardware device is still loading its keys
		return r.poll(ctx, "the next device will not be erased until the keys are loaded", verify.KeyLoadingProgress)
	case r.refilling != nil:
		return r.poll(ctx, "a node has not yet reported that its device has the new DKEK", r.refillProgress)
	}
	return nil
}

// dropProgress describes how many former wrapped keys the leader has yet to drop. Outside the drop step it returns "".
func dropProgress(status api.Status) (string, error) {
	if rekey := status.DKEK.Rekey; rekey.Step == api.RekeyDrop {
		return fmt.Sprintf("deleting the key copies wrapped under the former DKEK: %d left", rekey.FormerBlobs), nil
	}
	return "", nil
}

// StallTimeout is how long a rekey waits for the nodes' background work while it shows no progress.
const StallTimeout = 2 * time.Minute

// poll repeatedly passes the cluster status to progress and displays the resulting text, until that text is empty. If
// the text does not change for StallTimeout, poll returns an error with stallHint.
func (r *rekeyer) poll(ctx context.Context, stallHint string, progress func(api.Status) (string, error)) error {
	defer r.ShowIdle()
	lastText, lastChange := "", time.Now()
	for pause := 50 * time.Millisecond; ; pause = min(2*pause, time.Second) {
		text := "waiting for a node to respond"
		status, err := r.RekeyStatus(ctx)
		if err == nil {
			if text, err = progress(status); err != nil {
				return err
			}
			if text == "" {
				return nil
			}
		} else if !retry.IsTransient(err) {
			return err
		}
		r.ShowProgress(text)
		if text != lastText {
			lastText, lastChange = text, time.Now()
		} else if time.Since(lastChange) > StallTimeout {
			return hints.Wrap(stallHint+"; check nodectl cluster status, then run this command again",
				fmt.Errorf("no progress for %s: %s", words.Duration(StallTimeout), text))
		}
		if err := retry.Sleep(ctx, pause); err != nil {
			return err
		}
	}
}

// RekeyStatus returns the cluster's status, in which DKEK.Rekey is never nil.
func (v *Verbs) RekeyStatus(ctx context.Context) (api.Status, error) {
	status, err := v.Client.ClusterStatus(v.WithPollTrace(ctx))
	status.DKEK.Rekey = cmp.Or(status.DKEK.Rekey, &api.Rekey{Step: api.RekeyDone})
	return status, err
}

// rekeyFailureHint explains how to continue a rekey after its ceremony c has failed.
func rekeyFailureHint(c api.Ceremony) string {
	see := "see nodectl ceremony show " + c.ID
	if c.ReplacesDKEK {
		return see + "; the DKEK was not replaced; to retry, run nodectl dkek rekey --before FILE with a new FILE"
	}
	return see + "; to retry the step, run nodectl dkek rekey"
}

// failedDealWarning returns a warning if the most recent deal failed, and "" otherwise. list is ordered newest first.
func failedDealWarning(list []api.Ceremony) string {
	last := slices.IndexFunc(list, func(c api.Ceremony) bool { return c.ReplacesDKEK })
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
		r.Warnf("cannot check whether the last attempt at a rekey failed: %s; "+
			"run nodectl dkek status to see whether the DKEK was replaced", api.Plain(err.Error()))
	} else if warning := failedDealWarning(list); warning != "" {
		r.Warnf("%s", warning)
	}
}
