package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// This file runs the steps of a rekey, which replaces the DKEK. The runners appear in the order of their steps: deal,
// rewrap, refill, drop and retire. A runner's done method reports whether one member shows the step's result, and its
// do method executes the step.
//
// A step's terms are its parameters in the signed plan, and each runner embeds them. Their field Former identifies the
// rekey: it is the key check value (KCV) of the DKEK that is being replaced. r.Gate checks that a step may run, and
// r.verbsFor(step) returns the operator commands that carry it out.
//
// A backup is written before the rekey, and is compared with a second backup before the former DKEK is retired.

// isRekeyStageDone reports whether the member shows that the rekey s has completed the given stage.
func (v *memberView) isRekeyStageDone(ctx context.Context, s plan.RekeyTerms, stage string) (bool, error) {
	st, err := v.status(ctx)
	return wire.IsRekeyStepDone(st, s.Former, stage), err
}

// newestBackup returns the path of the rekey's most recent backup. Backups after the first have the suffixes ".2", ".3"
// and so on. If there is no backup, it returns the path that the first would have.
func (r *Run) newestBackup(s plan.RekeyTerms) string {
	first := filepath.Join(r.options.Folder, s.BackupName())
	newest := first
	for n := 2; !localfile.IsAbsent(fmt.Sprintf("%s.%d", first, n)); n++ {
		newest = fmt.Sprintf("%s.%d", first, n)
	}
	return newest
}

// rekeyFor returns the options of the rekey to which a step belongs, and the cluster's status.
func (r *Run) rekeyFor(ctx context.Context, step *plan.Step, s plan.RekeyTerms) (verbs.Rekey, api.Status, error) {
	rekey := verbs.Rekey{
		Before: filepath.Join(r.options.Folder, s.BackupName()), Terms: r.termsFor(step),
		EscrowFollows: step.Plan.EscrowsNewDKEK(),
	}
	if deal, ok := step.Terms.(*plan.Deal); ok {
		rekey.AcceptOutage = deal.AcceptOutage
	}
	for _, other := range step.Plan.Steps {
		if rewrap, ok := other.Terms.(*plan.Rewrap); ok {
			// One member, the writer, rewraps the keys, and the checker verifies the result.
			rekey.Hosts = api.RekeyHosts{Writer: rewrap.Writer, Checker: rewrap.Checker}
		}
	}
	st, err := r.verbsFor(step).RekeyStatus(ctx)
	return rekey, st, cmp.Or(err, verify.SharesNotLost(st))
}

// dealRunner generates the new DKEK and deals its shares.
type dealRunner struct{ *plan.Deal }

func (s *dealRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	return v.isRekeyStageDone(ctx, s.RekeyTerms, api.RekeyDeal)
}

func (s *dealRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, _ error) {
	rekey, st, err := r.rekeyFor(ctx, step, s.RekeyTerms)
	if err != nil {
		return none, err
	}
	if err := r.Gate.CheckPreconditions(ctx, step, nil); err != nil {
		return none, err
	} else if err := r.Gate.AwaitMajorityStatus(ctx, s.checkRefills); err != nil {
		return none, err
	}
	// The refill would stop without the key, and no key could be created in the meantime.
	if escrow := plan.FindTerms[*plan.Escrow](step.Plan.Steps); escrow != nil && r.options.EscrowKeys == nil {
		isAuthor := func(p api.EscrowPerson) bool { return p.Name == r.plan.Author }
		if requiresVerifiedEscrow(step.Plan) && slices.ContainsFunc(escrow.People, isAuthor) {
			return none, session.NewBlocked(session.GuardEscrow, "run the same command again with --identity KEYFILE",
				errors.New("the rekey was not started, because your escrow key was not found: "+
					"it must verify the new escrow file before any device is erased"))
		}
	}
	return r.verbsFor(step).DealDKEK(ctx, rekey, st)
}

// checkRefills returns an error if the later refill steps could not provision the devices with the new DKEK. It runs
// before the deal, because a rekey that stalls after the deal leaves the cluster unable to create keys.
func (s *dealRunner) checkRefills(st api.Status) error {
	// Pretend that the deal is done: no device has the new DKEK.
	st.DKEK.KCV, st.DKEK.Rekey = "", &api.Rekey{FormerKCV: s.Former, FormerThreshold: s.Threshold}
	refills := verify.ClassifyForReprovision(st)
	// Unavailable describes the devices that need a refill but are not working. Failures lists the problems that an
	// operator must fix before any device is erased.
	blockers := slices.Concat(refills.Unavailable, refills.Failures)
	// Hardware devices are erased one at a time, so one that fails to load its keys would block the next.
	if len(refills.Hardware) > 1 {
		blockers = append(blockers, refills.DescribeFailing()...)
	}
	if len(blockers) == 0 {
		return nil
	}
	return session.NewBlocked(session.GuardDevices,
		"fix or replace the devices (docs/repair/repair-device.md), and run the same command again",
		errors.New("the rekey was not started, because it would stop half way: "+
			strings.Join(blockers, "; ")))
}

// rewrapRunner wraps every key under the new DKEK.
type rewrapRunner struct{ *plan.Rewrap }

func (s *rewrapRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	return v.isRekeyStageDone(ctx, s.RekeyTerms, api.RekeyRewrap)
}

func (s *rewrapRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	rekey, st, err := r.rekeyFor(ctx, step, s.RekeyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	return r.verbsFor(step).RewrapKeys(ctx, rekey, st)
}

// refillRunner provisions one device with the new DKEK.
type refillRunner struct{ *plan.Refill }

func (s *refillRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	st, err := v.status(ctx)
	return wire.IsRekeyStepDone(st, s.Former, api.RekeyRewrap) && wire.IsProvisioned(st, s.Node), err
}

func (s *refillRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	if err := r.Gate.CheckPreconditions(ctx, step, nil); err != nil {
		return api.Ceremony{}, err
	}
	if requiresVerifiedEscrow(step.Plan) {
		if err := r.verifyAuthorsEscrowFile(ctx); err != nil {
			return api.Ceremony{}, err
		}
	}
	return r.verbsFor(step).ReplaceDevice(ctx, api.ReplaceRequest{
		Node: s.Node, NewDKEK: true, AcceptOutage: s.AcceptOutage, CeremonyTerms: r.termsFor(step),
	})
}

// requiresVerifiedEscrow reports whether p erases a card or token, so that its author must first decrypt their new
// escrow file. A missing escrow key does not delay the rekey after a theft, unless only one device is left.
func requiresVerifiedEscrow(p *plan.Plan) bool {
	if plandoc.RecordsTheft(p.Doc.Members) && !p.HasSoleMember() {
		return false
	}
	return slices.ContainsFunc(p.Steps, func(step *plan.Step) bool {
		refill, ok := step.Terms.(*plan.Refill)
		if !ok {
			return false
		}
		m, _ := p.Member(refill.Node) // plan.Parse has validated the ID
		return !devicekind.Named(m.DeviceKind).Software
	})
}

// verifyAuthorsEscrowFile returns an error if the new DKEK has an escrow, and the author cannot decrypt their own file
// of it. The escrow step does not ensure that: it accepts a missing escrow key, and may belong to an earlier plan.
func (r *Run) verifyAuthorsEscrowFile(ctx context.Context) error {
	d, err := r.Client.DKEKStatus(ctx)
	if err != nil || d.Escrow == nil {
		return err
	}
	// The draft has checked this, but another escrow may have been created since.
	if err := verify.AuthorInEscrow(r.plan.Author, d.Escrow.People); err != nil {
		return err
	}
	if err := escrowfile.VerifyOwnFile(ctx, cmp.Or(r.options.Folder, "."), d, r.options.EscrowKeys); err != nil {
		return session.NewBlocked(session.GuardEscrow,
			"run the same command again with --dir DIR --identity KEYFILE, where DIR has your new escrow file. "+
				"If the file or its key is lost, make another escrow first (docs/tasks/escrow.md)",
			fmt.Errorf("the device was not erased, because your new escrow file could not be verified: %w", err))
	}
	return nil
}

// dropRunner waits until the copies of keys that are wrapped under the former DKEK are deleted.
type dropRunner struct{ *plan.Drop }

func (s *dropRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	return v.isRekeyStageDone(ctx, s.RekeyTerms, api.RekeyDrop)
}

// do only waits: the nodes carry this step out by themselves.
func (s *dropRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, _ error) {
	_, st, err := r.rekeyFor(ctx, step, s.RekeyTerms)
	if err == nil && !wire.IsRekeyStepDone(st, s.Former, api.RekeyDrop) {
		err = plan.WaitingError(st.DKEK.Rekey.Todo)
	}
	return none, err
}

// retireRunner erases the shares of the former DKEK and reshares the current one.
type retireRunner struct{ *plan.Retire }

// done also requires a new sharing, because the step may repeat a retirement that a holder has missed.
func (s *retireRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	st, err := v.status(ctx)
	return wire.IsRekeyStepDone(st, s.Former, api.RekeyRetire) && st.DKEK.Epoch > step.Plan.Doc.Epoch, err
}

func (s *retireRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, _ error) {
	retire := verbs.Retire{
		After: r.backupPath(step), WithoutComparison: s.NoCompare,
		Holders: s.Holders, Threshold: s.Threshold, Terms: r.termsFor(step),
	}
	if !s.NoCompare {
		retire.Before = r.newestBackup(s.RekeyTerms)
		if localfile.IsAbsent(retire.Before) {
			return none, session.NewBlocked(session.GuardBackup,
				"copy the backup from before the rekey to that path; if it is lost, pass --no-compare",
				fmt.Errorf("cannot retire the former DKEK: the backup %s does not exist", retire.Before))
		}
	}
	return r.verbsFor(step).RetireDKEK(ctx, retire)
}
