package engine

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/caller/backupfile"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// parallelImports is how many keys are imported at a time, if all devices are software.
const parallelImports = 32

// LocalBackup is the caller's copy of the backup that a plan imports.
type LocalBackup struct {
	Path     string
	Escrow   []byte            // the content of the escrow file with which the caller drafted the plan
	Options  keybackup.Options // its hash, and the versions that are left out
	Warnings []string          // for the review: what does not come back as it was
	Records  InheritedRecords
	Summary  *fsm.BackupSummary
	Status   api.Status     // of the cluster that wrote the backup, which the review compares the new one with
	Imported []api.KeyClass // the key versions as the new cluster will store them
}

// checkOwnBackup refuses a plan that imports a backup, unless the caller has drafted the same plan from their own copy.
// Otherwise the digest of the keys would be the author's word, and nobody would see what is left out.
func (p *ReviewedPlan) checkOwnBackup() error {
	if p.Backup != nil || plan.FindTerms[*plan.Import](p.Steps) == nil {
		return nil
	}
	return hints.Wrap("give the same nodectl cluster setup --from as its author",
		errors.New("this plan is a rebuild, which each operator must compare with their own copy of the backup"))
}

// howToApprove says what the other approvers of a plan do.
func (p *ReviewedPlan) howToApprove() string {
	if p.Backup != nil {
		return "give the same command"
	}
	return fmt.Sprintf("run nodectl plan approve %.16s", p.ID)
}

// AnyMemberResponds reports whether any pinned member answers the caller, if only with a refusal.
func (e *Engine) AnyMemberResponds(ctx context.Context) bool {
	defer e.StartProgress("asking the former members")()
	return slices.Contains(queryMembers(ctx, e.Trust.Members(), func(ctx context.Context) (bool, error) {
		_, err := e.Client.WhoAmI(ctx)
		return err == nil || errors.As(err, new(*api.Error)), nil
	}), true)
}

// rebuildHasEnded reports whether a member uses keys.
func (v *memberView) rebuildHasEnded(ctx context.Context) (bool, error) {
	policy, err := cached(ctx, v, &v.cachedPolicy, v.Client.PolicyShow)
	return err == nil && !describe.IsRebuilding(policy), err
}

// restoreRunner runs a step that restores a client or a rule.
type restoreRunner struct{ runner }

// done is always true after the rebuild, so that a late operator does not bring back what was revoked since. It is
// also true for a client whose end has passed, which nodes refuse.
func (s restoreRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	c, isClient := step.Terms.(*plan.ClientChange)
	if isClient && c.After != nil && c.After.EndsAt != nil && time.Until(*c.After.EndsAt) <= 0 {
		return true, nil
	} else if ended, err := v.rebuildHasEnded(ctx); ended || err != nil {
		return ended, err
	}
	return s.runner.done(ctx, v, step)
}

type importRunner struct{ *plan.Import }

func (*importRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	return v.rebuildHasEnded(ctx)
}

func (s *importRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, _ error) {
	backup := r.plan.Backup
	st, err := r.Client.ClusterStatus(ctx)
	if err != nil {
		return none, err
	}
	options, reported := backup.Options, time.Now()
	options.Resume, options.Parallel = true, parallelImports
	options.Progress = func(versions int) {
		if time.Since(reported) > PostInterval {
			reported = time.Now()
			r.reportProgress(fmt.Sprintf("%s: %d done", step, versions))
		}
	}
	for _, m := range st.Members {
		if m.Reachable && !wire.IsProvisioned(st, m.ID) { // the format of an imported key depends on all devices
			return none, plan.WaitingError("waiting until the device of " + m.Name + " is ready")
		}
	}
	file, closeFile, err := backupfile.Open(ctx, r.StartProgress, backup.Path, func(f io.ReaderAt) (*keybackup.File, error) {
		return keybackup.Open(f, options)
	})
	if err != nil {
		return none, err
	}
	defer closeFile()
	report, err := file.Import(ctx, r.importRouter(st))
	r.showImportReport(report)
	if err != nil && !retry.IsTransient(err) && ctx.Err() == nil {
		err = hints.Wrap("correct that, and give the same command again; "+
			"to leave a key out, all operators add --without-key NAME or NAME@VERSION", err)
	}
	return none, err
}

// importRouter sends each import to a member whose device reads that key, and to the leader if that will do.
func (r *Run) importRouter(st api.Status) keybackup.Call {
	devices := append([]api.Device{wire.MemberDevice(st, st.Leader)},
		slices.DeleteFunc(slices.Clone(st.Devices), func(d api.Device) bool { return d.Node == st.Leader })...)
	if leader, err := r.plan.Member(st.Leader); err == nil {
		r.Client.Prefer(leader.Address)
	}
	return func(ctx context.Context, route string, request, response any) error {
		if q, ok := request.(api.KeyImportRequest); ok {
			key, err := keyfile.Read(q.File)
			if err != nil {
				return err
			}
			device, _ := wire.ChooseImportDevice(devices, q.Type, key.Kind)
			if m, err := r.plan.Member(device.Node); err == nil {
				ctx = client.WithMember(ctx, m.Endpoint)
			}
		}
		return keybackup.Through(r.Client)(ctx, route, request, response)
	}
}

// showImportReport shows each kind of difference from the backup once, with some of its keys.
func (r *Run) showImportReport(report keybackup.Report) {
	for _, text := range report.Warnings {
		r.Warnf("%s", text)
	}
	keys := map[string][]string{}
	for i, item := range slices.Concat(report.LeftOut, report.Notes) {
		if i < len(report.LeftOut) {
			item.Why = "not imported: " + item.Why
		}
		keys[item.Why] = append(keys[item.Why], strings.TrimSuffix(fmt.Sprintf("%s@%d", item.Key, item.Version), "@0"))
	}
	for _, why := range slices.Sorted(maps.Keys(keys)) {
		r.Notef("%s: %s", wire.JoinTruncated(keys[why]), why)
	}
}

type resumeRunner struct{ *plan.Resume }

func (*resumeRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	return v.rebuildHasEnded(ctx)
}

func (s *resumeRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	if err := r.sendRecords(ctx, step); err != nil {
		return api.Ceremony{}, err
	}
	if err := r.Gate.CheckPreconditions(ctx, step, nil); err != nil { // so that a difference leaves no open ceremony
		return api.Ceremony{}, err
	}
	return r.verbsFor(step).Govern(ctx, api.GovernRequest{
		Number: step.Operators.Number, Approvals: step.Operators.Approvals, Policy: new(s.Request()),
		CeremonyTerms: step.CeremonyTerms(),
	})
}
