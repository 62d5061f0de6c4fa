package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// Options are the caller's own settings for following a plan.
type Options struct {
	// Progress, if set, is called when the number of finished steps or the reason for waiting changes.
	Progress func(done int, detail string)
	// Folder is the directory for backups and escrow files.
	Folder string
	// EscrowKeys, if set, returns the keys that decrypt the caller's escrow file.
	EscrowKeys func(context.Context) ([]*age.X25519Identity, error)
	// SendShare sends the caller's escrow share to a node, so that nobody has to enter the file there.
	SendShare bool
}

// Run holds the state of one call to [Engine.FollowPlan]. It is the [gate.Environment] of its Gate, which checks each
// ceremony against the plan and signs it.
//
// The plan's author and each approver have their own run. The runs communicate by posting reports to the members. A
// report contains a person's signed approval or cancellation, and their progress. Each run also records its progress
// in a local journal, so that it can be resumed.
type Run struct {
	*Engine
	Gate           *gate.Gate
	plan           *ReviewedPlan
	options        Options
	journal        journal.Journal
	ownFingerprint string // the caller's fingerprint
	isOperator     bool

	hasPlainReasons bool // the cluster is known to have the command version fsm.PlainReasonSince

	nextStep         int                    // all steps before this index are done
	performed        map[int]bool           // the steps whose runner's do method has succeeded in this run, by index
	views            map[string]*memberView // each member's cached responses, by member ID
	viewsExpire      time.Time              // when the responses in views become stale
	promptedCeremony string                 // the ID of the last ceremony that promptForFiles handled
	failedQueries    map[string]int         // the number of failed queries, by member ID

	// These fields support batching within a group, which is a sequence of steps that may run in any order.
	unstarted      []*plan.Step                // the steps of the current group that the author has yet to start
	postponed      map[*plan.Step]api.Ceremony // opened but not yet signed; nil if approvals are signed immediately
	leaderChecked  bool                        // preferLeader has run
	createdAhead   keyResults                  // the results for keys that were created ahead of their steps
	createsQuickly bool                        // the last batch of keys took less than fastCreationLimit

	mu     sync.Mutex // guards shared while the posting goroutine runs
	shared sharedState
}

// sharedState is the state that a run shares with the goroutine that posts its progress.
type sharedState struct {
	client    *client.Client
	members   []api.Endpoint
	operators []api.OperatorKey
	progress  api.PlanProgress
	reports   []api.PlanReport // filtered by verifyReports
}

// FollowPlan runs a plan that the caller has approved until it completes, fails or is cancelled. If the caller is the
// author, it executes the steps, and otherwise it signs their ceremonies. It updates p as the plan progresses.
func (e *Engine) FollowPlan(ctx context.Context, p *ReviewedPlan, options Options) error {
	r, err := e.StartPlan(ctx, p, options)
	if err != nil {
		return err
	} else if r.nextStep == len(p.Steps) {
		return nil
	}
	if err := r.checkOwnRecipient(ctx); err != nil {
		return err
	}
	if err := r.checkCanVerifyEscrow(); err != nil {
		return err
	}
	if err := e.CheckCanSupplyDKEK(ctx, p, options); err != nil {
		return err
	}
	restoreEscrow := e.useEscrowOptions(p, options)
	defer restoreEscrow()
	unmute := e.Mute(func(kind session.EventKind, cause api.Cause) bool {
		// Suppress two kinds of event. EventBusy clears the progress line when a busy period ends, but the plan
		// maintains that line itself. A reminder that an escrow is due is unnecessary if the plan includes that escrow.
		return kind == session.EventBusy || (cause == api.CauseEscrowDue && p.EscrowsNewDKEK())
	})
	defer unmute()
	defer e.ShowIdle()
	// The plan is posted before the caller is notified, because the caller may then pass its ID to the approvers.
	r.recordProgress("")
	received := r.post(ctx)
	r.notifyProgress("")
	if received == 0 {
		e.Notef("no node has stored the plan, so the other approvers cannot fetch it. " +
			"The author can write the plan with --plan-out FILE and send them the file")
	}

	// Post the progress periodically. The responses contain the other people's reports, including cancellations.
	running, stop := context.WithCancel(ctx)
	defer stop()
	var poster sync.WaitGroup
	poster.Go(func() {
		for findCancellation(r.reports()).Signature == nil && retry.Sleep(running, PostInterval) == nil {
			r.post(ctx) // uses ctx because an interrupted post could arrive after the final report
		}
		stop() // a cancellation interrupts the steps
	})
	if r.isAuthor() {
		err = r.drive(running)
	} else {
		err = r.explainOwnRemoval(r.approveSteps(running))
	}
	stop()
	poster.Wait()

	// A change of the operators or the policy creates a new operator set, which the caller's cluster file must record.
	changesPolicy := func(s *plan.Step) bool { return s.Ceremony == fsm.CeremonyOperatorChange }
	if err == nil && r.isOperator && slices.ContainsFunc(p.Steps, changesPolicy) {
		e.PinOperatorChange(ctx)
	}
	if err == nil && p.RestoreTerms() != nil {
		e.ReportQuarantinedVersions(ctx)
	}
	return r.finish(context.WithoutCancel(ctx), err)
}

// StartPlan checks a plan again, and returns a run that begins after the steps that the journal records as done.
func (e *Engine) StartPlan(ctx context.Context, p *ReviewedPlan, options Options) (*Run, error) {
	own, err := e.RefreshPinsAndIdentify(ctx)
	if err != nil {
		return nil, err
	}
	r := &Run{
		Engine: e, plan: p, options: options, journal: e.journals.Journal(own, p.ID), ownFingerprint: own,
		performed: map[int]bool{}, failedQueries: map[string]int{}, createdAhead: keyResults{},
	}
	r.invalidateViews()
	isOwn := func(o api.OperatorKey) bool { return fsm.FingerprintOf(o.Public).String() == own }
	r.isOperator = slices.ContainsFunc(e.Trust.File.Operators.Operators, isOwn)
	r.Gate = &gate.Gate{
		Session: e.Session, Plan: p.Plan, Env: r, Announce: r.announce,
		IsAuthor: r.isAuthor(), IsOperator: r.isOperator,
	}
	if err := e.reviewPlan(p, own, p.Reports); err != nil {
		return nil, err
	}

	// Find the step at which to resume, and check that the caller may continue.
	r.nextStep, err = journal.Read[int](r.journal, journal.RecordDone)
	r.nextStep = min(max(r.nextStep, 0), len(p.Steps))
	switch {
	case err != nil || r.nextStep == len(p.Steps): // a finished plan is not refused, even after its deadline
		return r, err
	case p.Refusal != nil:
		return nil, p.Refusal
	case !p.Approved:
		return nil, session.Invalidf("you have not approved plan %.16s: review and approve it first", p.ID)
	}
	r.shared.reports = p.ToPostedPlan().Reports
	r.shared.progress.Signature = reportOf(p.Reports, own).Signature
	if err := r.prepareRestore(); err != nil {
		return nil, err
	}
	for _, m := range p.Doc.Members {
		if m.Leaves && !e.isRestoring() {
			e.Trust.Unpin(ctx, m.Endpoint) // the pin stays for as long as the nodes list the member
		}
	}
	return r, nil
}

func (r *Run) isAuthor() bool { return r.ownFingerprint == r.plan.Doc.Author }

// finish posts the final report of a run that ended with err, and returns the error for FollowPlan. If the run failed
// and the plan was cancelled, the cancellation replaces err. The posting goroutine must have exited.
func (r *Run) finish(ctx context.Context, err error) error {
	r.reportProgress("")
	r.shared.progress.State = api.PlanDone
	if err != nil {
		r.shared.progress.State, r.shared.progress.Detail = api.PlanStopped, err.Error()
	}
	r.post(ctx)
	if err == nil {
		err = r.acceptMembers()
	} else if cancelErr := r.checkNotCancelled(); cancelErr != nil {
		err = cancelErr
	}
	reviewErr := r.reviewPlan(r.plan, r.ownFingerprint, r.reports()) // updates r.plan even after an error
	return cmp.Or(err, reviewErr)
}

// reportProgress updates the run's progress and notifies the caller of a change. The next post sends it to the nodes.
func (r *Run) reportProgress(detail string) {
	detail = api.OneLine(detail)
	if changed := r.recordProgress(detail); changed {
		r.notifyProgress(detail)
	}
}

// recordProgress stores the progress for the next post, and reports whether it has changed.
func (r *Run) recordProgress(detail string) (changed bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := &r.shared
	changed = s.progress.State == "" || s.progress.Done != r.nextStep || s.progress.Detail != detail
	s.client, s.members, s.operators = r.Client, r.remainingMembers(r.plan), r.Trust.File.Operators.Operators
	s.progress.State, s.progress.Done, s.progress.Detail = api.PlanRunning, r.nextStep, detail
	r.plan.State, r.plan.Done, r.plan.Reports = api.PlanRunning, r.nextStep, slices.Clone(s.reports)
	return changed
}

func (r *Run) notifyProgress(detail string) {
	if r.options.Progress != nil {
		r.options.Progress(r.nextStep, detail)
	}
	if detail != "" {
		r.ShowProgress(detail)
	}
}

// post sends the progress to the members, and merges the reports in their responses into r.shared. It returns the
// number of reports received.
func (r *Run) post(ctx context.Context) int {
	r.mu.Lock()
	s := r.shared
	r.mu.Unlock()
	reports := r.plan.post(ctx, s.client, s.members, s.progress)
	count := len(reports)
	for _, known := range s.reports {
		reports = append(reports, forStorage(known)) // retain the reports that the nodes have lost
	}
	reports = r.plan.verifyReports(s.operators, reports)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.shared.reports = reports
	return count
}

// reports returns the newest report of each person. Those with a signature are from operators, and verified.
func (r *Run) reports() []api.PlanReport {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.shared.reports)
}

// acceptMembers records that the caller has verified the node keys of the members that the plan retains or adds. The
// caller saw any new key when reviewing the plan.
func (r *Run) acceptMembers() error {
	var keys []string
	for _, m := range r.plan.Doc.Members {
		if !m.Leaves {
			keys = append(keys, m.Fingerprint)
		}
	}
	if members := r.UnacceptedMembersByKey(keys); len(members) > 0 {
		return r.Trust.AcceptMembers(members)
	}
	return nil
}

// approveSteps signs the ceremonies that the author opens, until all steps are done.
func (r *Run) approveSteps(ctx context.Context) error {
	handled, lastSigned := map[string]bool{}, time.Now()
	for r.nextStep < len(r.plan.Steps) {
		_, err := r.Poll(ctx, noTimeout, func() (bool, error) {
			if err := r.CheckPlanStillValid(ctx); err != nil {
				return false, err
			}
			if found, err := r.approveOpen(ctx, handled); found || err != nil {
				lastSigned = time.Now()
				return found, err
			}
			before := r.nextStep
			// Nothing is waiting for a signature, so check whether the author has completed more steps.
			if r.plan.Steps[before].Group != "" && time.Now().Before(r.viewsExpire) {
				return false, nil // a group can be long, so its state is not read again after each signature
			}
			if err := r.advance(ctx, len(r.plan.Steps)); err != nil || r.nextStep > before {
				return true, err
			}
			r.reportProgress(r.authorWaitMessage(lastSigned))
			_, err := r.RefreshPinsAndIdentify(ctx) // detects a restore, and changed members or operators
			return false, cmp.Or(err, r.checkAuthorNotFinished())
		})
		if err != nil {
			return err
		}
	}
	_, err := r.RefreshPinsAndIdentify(ctx)
	return err
}

// approveOpen signs the plan's open ceremonies that are missing the caller's approval. It skips the IDs in handled,
// adds those of the ceremonies that need no further attention, and reports whether it has added any.
func (r *Run) approveOpen(ctx context.Context, handled map[string]bool) (found bool, _ error) {
	if r.Trust.File.Cluster.ID == "" || r.isRestoring() {
		return false, nil // the plan has not created or restored the cluster yet
	}
	list, err := r.Client.CeremonyList(ctx, api.CeremonyListQuery{Mine: true, Limit: api.MaxPage})
	if err != nil {
		return false, err
	}
	var steps []*plan.Step
	var open []api.Ceremony
	for _, listed := range slices.Backward(list.Ceremonies) {
		step := r.plan.StepForListed(listed)
		// Any client can open a ceremony that refers to the plan. Such a ceremony must not stop the run.
		notByAuthor := listed.AskedBy != nil && listed.AskedBy.Fingerprint != r.plan.Doc.Author
		if step == nil || handled[listed.ID] || notByAuthor {
			continue
		}
		switch c, err := r.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: listed.ID}); {
		case err != nil:
			return false, fmt.Errorf("%s: %w", step, err)
		case c.State == api.CeremonyOpen:
			steps, open = append(steps, step), append(open, c)
		default: // the ceremony no longer accepts approvals
			handled[listed.ID], found = true, true
		}
	}
	r.precheck(ctx, open)
	for i, c := range open {
		// Pass nil instead of steps[i], which was derived from a node's untrusted listing. The gate finds the step in
		// the bytes to be signed. After a WaitingError, the ceremony stays out of handled, so the next call retries it.
		if _, err := r.approve(ctx, c, nil); errors.As(err, new(plan.WaitingError)) {
			continue
		} else if err != nil {
			return false, fmt.Errorf("%s: %w", steps[i], err)
		}
		handled[c.ID], found = true, true
	}
	return found, nil
}

// approve signs a ceremony if the gate authorises it. If expected is not nil, the ceremony must belong to that step. It
// is not an error if the signature is no longer needed, for example because other approvers were faster.
func (r *Run) approve(ctx context.Context, c api.Ceremony, expected *plan.Step) (api.Ceremony, error) {
	after, err := r.Gate.Approve(ctx, c, expected)
	if errors.Is(err, gate.ErrApprovalsClosed) || errors.As(err, new(*api.Error)) {
		// The gate or a node refused the approval. Read the ceremony again to see whether it still needs one.
		latest, showErr := r.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: c.ID})
		needsNoSignature := showErr == nil && (latest.State != api.CeremonyOpen || r.hasSigned(latest))
		if errors.Is(err, gate.ErrApprovalsClosed) || needsNoSignature {
			c.State, c.Outcome, c.Detail, c.Approvals = latest.State, latest.Outcome, latest.Detail, latest.Approvals
			return c, showErr
		}
	}
	return after, err
}

func (r *Run) hasSigned(c api.Ceremony) bool { return wire.IsApprovedBy(c, r.ownFingerprint) }

// withResumeHint adds a hint to repeat the command, unless err already has a hint.
func withResumeHint(err error) error {
	return hints.Wrap(cmp.Or(session.Hint(err), "run the same command again to resume at this step"), err)
}

// announce shows a ceremony that is about to be signed. It does nothing for the author, who saw it when it was opened.
func (r *Run) announce(step *plan.Step, c api.Ceremony) {
	if !r.isAuthor() {
		r.reportProgress("signing " + step.String())
		r.ShowWarnings(c.Warnings, c.WarningCauses)
	}
}
