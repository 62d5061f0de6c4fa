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

// This file runs the steps of a rebuild, which creates a new cluster from a backup and the escrow.
//
// The new cluster's policy marks it as rebuilding, and its keys cannot be used until resumeRunner clears that mark.
//
// The steps form a plan, which one operator, the author, executes and the others approve. The caller is the operator
// who runs this program, in either role. Each step has a [runner]. Its do method executes the step for the author, and
// returns the ceremony to wait for, if any. Its done method reports whether one member shows the step's result.

// parallelImports is how many keys are imported concurrently if all devices are software devices. Concurrent
// imports share a commit and its syncs, so a higher number makes each cheaper. It should not exceed the number of idle
// connections that package client retains for one node, or every batch would cost new TLS handshakes.
const parallelImports = 64

// LocalBackup is the caller's copy of the backup that a plan imports.
type LocalBackup struct {
	Path     string
	Escrow   []byte            // the content of the escrow file with which the caller drafted the plan
	Options  keybackup.Options // the backup's hash, and the key versions to leave out
	Warnings []string          // review warnings about what the rebuild cannot restore unchanged
	Commands []string          // the commands that repeat the changes which the backup is missing
	Records  InheritedRecords  // facts to copy to the new cluster, such as removed clients and former devices
	Summary  *fsm.BackupSummary
	Status   api.Status     // the status of the cluster that wrote the backup, for comparison in the review
	Imported []api.KeyClass // the key versions as the new cluster will store them
}

// checkOwnBackup refuses a plan that imports a backup, unless the caller has drafted the same plan from their own copy.
// That copy lets the caller verify the plan's digest of the keys, and see which keys are left out.
func (p *ReviewedPlan) checkOwnBackup() error {
	if p.Backup != nil || plan.FindTerms[*plan.Import](p.Steps) == nil {
		return nil
	}
	return hints.Wrap("run the same nodectl cluster setup --from command as the plan's author",
		errors.New("this plan is a rebuild, which each operator must compare with their own copy of the backup"))
}

// howToApprove returns the instruction for the plan's other approvers, for use in a progress message.
func (r *Run) howToApprove() string {
	if r.plan.Backup != nil || r.plan.RestoreTerms() != nil {
		return "run the same command"
	} else if r.options.SendShare {
		return fmt.Sprintf("run nodectl approve %.16s --send-share", r.plan.ID)
	}
	return fmt.Sprintf("run nodectl approve %.16s", r.plan.ID)
}

// AnyMemberResponds reports whether any pinned member responds to the caller, even with an API error.
func (e *Engine) AnyMemberResponds(ctx context.Context) bool {
	defer e.StartProgress("checking whether the old cluster still responds")()
	return slices.Contains(queryMembers(ctx, e.Trust.Members(), func(ctx context.Context) (bool, error) {
		_, err := e.Client.WhoAmI(ctx)
		return err == nil || errors.As(err, new(*api.Error)), nil
	}), true)
}

// rebuildHasEnded reports whether the member's policy shows that the rebuild is over, so that keys can be used.
func (v *memberView) rebuildHasEnded(ctx context.Context) (bool, error) {
	policy, err := cached(ctx, v, &v.cachedPolicy, v.Client.PolicyShow)
	return err == nil && !describe.IsRebuilding(policy), err
}

// restoreRunner wraps the runner of a step that restores a client or a rule during a rebuild.
type restoreRunner struct{ runner }

// done returns true once the rebuild has ended, so that an operator who runs the plan late does not restore what has
// since been revoked. It also returns true for an expired client, which the nodes would reject.
func (s restoreRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	c, isClient := step.Terms.(*plan.ClientChange)
	// c.After holds the client's permissions after the step, and is nil for a removal. EndsAt is their expiry.
	expired := isClient && c.After != nil && c.After.EndsAt != nil && time.Until(*c.After.EndsAt) <= 0
	if expired {
		return true, nil
	} else if ended, err := v.rebuildHasEnded(ctx); ended || err != nil {
		return ended, err
	}
	return s.runner.done(ctx, v, step)
}

// importRunner imports the keys of the author's backup.
type importRunner struct{ *plan.Import }

// done treats the import as unfinished until the whole rebuild has ended. Repeating do resumes the import.
func (*importRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	return v.rebuildHasEnded(ctx)
}

// do imports the keys that are still missing, once every reachable member has a provisioned device.
func (s *importRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, _ error) {
	backup := r.plan.Backup
	st, err := r.Client.ClusterStatus(ctx)
	if err != nil {
		return none, err
	}
	options, lastProgress := backup.Options, time.Now()
	options.Resume, options.Parallel = true, parallelImports
	options.Progress = func(versions int) {
		if time.Since(lastProgress) > PostInterval {
			lastProgress = time.Now()
			r.reportProgress(fmt.Sprintf("%s: %d done", step, versions))
		}
	}
	for _, m := range st.Members {
		if m.Reachable && !wire.IsProvisioned(st, m.ID) { // the format of an imported key depends on all devices
			return none, plan.WaitingError("waiting until the device of " + m.Name + " is ready")
		}
	}
	file, closeFile, err := backupfile.Open(ctx, r.StartProgress, backup.Path,
		func(f io.ReaderAt) (*keybackup.File, error) { return keybackup.Open(f, options) })
	if err != nil {
		return none, err
	}
	defer closeFile()
	report, err := file.Import(ctx, r.importRouter(st))
	r.showImportReport(report)
	if err != nil && !retry.IsTransient(err) && ctx.Err() == nil {
		err = hints.Wrap("fix the problem and run the same command again; "+
			"to skip a key, all operators must add --without-key NAME or NAME@VERSION", err)
	}
	return none, err
}

// importRouter returns a function that sends each key import to a member whose device can read the key, preferably the
// leader. It also makes r.Client prefer the leader for other requests.
func (r *Run) importRouter(st api.Status) keybackup.Call {
	otherDevices := slices.DeleteFunc(slices.Clone(st.Devices), func(d api.Device) bool { return d.Node == st.Leader })
	devices := append([]api.Device{wire.MemberDevice(st, st.Leader)}, otherDevices...)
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

// showImportReport shows each kind of difference from the backup once, with some of the affected keys.
func (r *Run) showImportReport(report keybackup.Report) {
	for _, text := range report.Warnings {
		r.Warnf("%s", text)
	}
	keysByReason := map[string][]string{}
	for i, item := range slices.Concat(report.LeftOut, report.Notes) {
		if i < len(report.LeftOut) {
			item.Why = "not imported: " + item.Why
		}
		ref := strings.TrimSuffix(fmt.Sprintf("%s@%d", item.Key, item.Version), "@0") // version 0 means the whole key
		keysByReason[item.Why] = append(keysByReason[item.Why], ref)
	}
	for _, reason := range slices.Sorted(maps.Keys(keysByReason)) {
		r.Notef("%s: %s", wire.JoinTruncated(keysByReason[reason]), reason)
	}
}

// resumeRunner completes a rebuild. It uploads the records that the new cluster inherits from the backup (see
// [LocalBackup.Records]), and sets a policy without the rebuilding mark.
type resumeRunner struct{ *plan.Resume }

func (*resumeRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	return v.rebuildHasEnded(ctx)
}

func (s *resumeRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	if err := r.sendRecords(ctx, step); err != nil {
		return api.Ceremony{}, err
	}
	// Govern opens the ceremony that changes the policy. Compare the cluster with the plan first, so that a mismatch
	// does not leave an open ceremony behind.
	if err := r.Gate.CheckPreconditions(ctx, step, nil); err != nil {
		return api.Ceremony{}, err
	}
	return r.verbsFor(step).Govern(ctx, api.GovernRequest{
		Number: step.Operators.Number, Approvals: step.Operators.Approvals, Policy: new(s.Request()),
		CeremonyTerms: r.termsFor(step),
	})
}
