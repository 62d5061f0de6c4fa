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
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// Options are the caller's own settings for following a plan. Package operator explains the fields.
type Options struct {
	Progress   func(done int, detail string)
	Folder     string
	EscrowKeys func(context.Context) ([]*age.X25519Identity, error)
	SendShare  bool
}

// Run is one call of FollowPlan.
type Run struct {
	*Engine
	Gate       *gate.Gate
	plan       *ReviewedPlan
	options    Options
	journal    journal.Journal
	own        string // the caller's fingerprint
	isOperator bool

	next             int                    // all steps before this index are done
	performed        map[int]bool           // the steps that this call has carried out
	views            map[string]*memberView // by member ID
	viewsExpire      time.Time
	promptedCeremony string         // the last ceremony for which people were told to enter files
	failures         map[string]int // how often a member has not answered, by ID

	due            []*plan.Step                // the steps of the present group that the author has yet to begin
	postponed      map[*plan.Step]api.Ceremony // opened and not yet signed; nil while approvals are signed at once
	leaderChecked  bool                        // preferLeader has run
	created        keyResults                  // of keys that were created before their steps' turn
	createsQuickly bool                        // the last keys took less than fastCreationLimit

	mu     sync.Mutex
	shared sharedState
}

// sharedState is what a run shares with the goroutine that posts its progress.
type sharedState struct {
	client    *client.Client
	members   []api.Endpoint
	operators []api.OperatorKey
	progress  api.PlanProgress
	reports   []api.PlanReport // verified
}

// FollowPlan follows a plan that the caller has approved to its end, and keeps p up to date.
func (e *Engine) FollowPlan(ctx context.Context, p *ReviewedPlan, options Options) error {
	r, err := e.StartPlan(ctx, p, options)
	if err != nil {
		return err
	} else if r.next == len(p.Steps) {
		return nil
	}
	if err := r.checkOwnRecipient(ctx); err != nil {
		return err
	}
	unmute := e.Mute(func(kind session.EventKind, cause api.Cause) bool {
		// A plan has its own line of progress, which the end of each busy period would clear.
		return kind == session.EventBusy || cause == api.CauseEscrowDue && p.EscrowsNewDKEK()
	})
	defer unmute()
	defer e.ShowIdle()
	r.reportProgress("")
	if r.post(ctx) == 0 {
		e.Notef("no node has taken the plan, as those up to 0.3.0 cannot: " +
			"upgrade a node, or the other approvers need it as a file, which the author writes with --plan-out FILE")
	}
	running, stop := context.WithCancel(ctx)
	defer stop()
	var poster sync.WaitGroup
	poster.Go(func() {
		for findCancellation(r.reports()).Signature == nil && retry.Sleep(running, PostInterval) == nil {
			r.post(ctx) // if the end of the run interrupted it, it could arrive after the last report
		}
		stop() // a cancellation interrupts the steps
	})
	if r.isAuthor() {
		err = r.drive(running)
	} else {
		err = r.approveSteps(running)
	}
	stop()
	poster.Wait()
	changesPolicy := func(s *plan.Step) bool { return s.Ceremony == fsm.CeremonyOperatorChange }
	if err == nil && r.isOperator && slices.ContainsFunc(p.Steps, changesPolicy) {
		e.PinOperatorChange(ctx)
	}
	return r.finish(context.WithoutCancel(ctx), err)
}

// StartPlan checks a plan again, and returns a run that begins after the steps that the journal has as done.
func (e *Engine) StartPlan(ctx context.Context, p *ReviewedPlan, options Options) (*Run, error) {
	own, err := e.RefreshPinsAndIdentify(ctx)
	if err != nil {
		return nil, err
	}
	r := &Run{
		Engine: e, plan: p, options: options, journal: e.journals.Journal(own, p.ID), own: own,
		performed: map[int]bool{}, failures: map[string]int{}, created: keyResults{},
	}
	r.invalidateViews()
	isOwn := func(o api.OperatorKey) bool { return fsm.FingerprintOf(o.Public).String() == own }
	r.isOperator = slices.ContainsFunc(e.Trust.File.Operators.Operators, isOwn)
	r.Gate = &gate.Gate{
		Session: e.Session, Plan: p.Plan, Env: r, Announce: r.announce,
		IsAuthor: r.isAuthor(), IsOperator: r.isOperator,
	}
	if p.Backup != nil {
		r.Gate.LeftOut = p.Backup.Records.LeftOut
	}
	if err := e.reviewPlan(p, own, p.Reports); err != nil {
		return nil, err
	}
	r.next, err = journal.Read[int](r.journal, journal.RecordDone)
	r.next = min(max(r.next, 0), len(p.Steps))
	switch {
	case err != nil || r.next == len(p.Steps): // a finished plan is not refused, even after its deadline
		return r, err
	case p.Refusal != nil:
		return nil, p.Refusal
	case !p.Approved:
		return nil, session.Invalidf("you have not approved plan %.16s", p.ID)
	}
	if err := p.checkOwnBackup(); err != nil {
		return nil, err
	}
	r.shared.reports = p.ToPostedPlan().Reports
	r.shared.progress.Signature = reportOf(p.Reports, own).Signature
	for _, m := range p.Doc.Members {
		if m.Leaves {
			e.Trust.Unpin(ctx, m.Endpoint) // the pin stays for as long as the nodes list the member
		}
	}
	return r, nil
}

func (r *Run) isAuthor() bool { return r.own == r.plan.Doc.Author }

// finish posts how the run has ended, and returns its error.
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
	reviewErr := r.reviewPlan(r.plan, r.own, r.reports()) // the caller sees the final state after an error too
	return cmp.Or(err, reviewErr)
}

// reportProgress tells the caller how far the plan is. The nodes learn it with the next post.
func (r *Run) reportProgress(detail string) {
	detail = api.OneLine(detail)
	r.mu.Lock()
	s := &r.shared
	changed := s.progress.State == "" || s.progress.Done != r.next || s.progress.Detail != detail
	s.client, s.members, s.operators = r.Client, r.remainingMembers(r.plan), r.Trust.File.Operators.Operators
	s.progress.State, s.progress.Done, s.progress.Detail = api.PlanRunning, r.next, detail
	r.plan.State, r.plan.Done, r.plan.Reports = api.PlanRunning, r.next, slices.Clone(s.reports)
	r.mu.Unlock()
	if changed && r.options.Progress != nil {
		r.options.Progress(r.next, detail)
	}
	if changed && detail != "" {
		r.ShowProgress(detail)
	}
}

// post sends the progress to the members, and returns the number of reports in their answers.
func (r *Run) post(ctx context.Context) int {
	r.mu.Lock()
	s := r.shared
	r.mu.Unlock()
	reports := r.plan.post(ctx, s.client, s.members, s.progress)
	count := len(reports)
	for _, known := range s.reports {
		reports = append(reports, forStorage(known)) // keeps what the nodes have forgotten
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

// acceptMembers accepts the pinned members whose keys the review has shown as new.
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
	for r.next < len(r.plan.Steps) {
		_, err := r.Poll(ctx, noTimeout, func() (bool, error) {
			if err := r.CheckPlanStillValid(ctx); err != nil {
				return false, err
			}
			if found, err := r.approveOpen(ctx, handled); found || err != nil {
				lastSigned = time.Now()
				return found, err
			}
			before := r.next
			if r.plan.Steps[before].Group != "" && time.Now().Before(r.viewsExpire) {
				return false, nil // a group can be long, so its state is not read again after each signature
			}
			if err := r.advance(ctx, len(r.plan.Steps)); err != nil || r.next > before {
				return true, err
			}
			r.reportProgress(r.authorWaitMessage(lastSigned))
			_, err := r.RefreshPinsAndIdentify(ctx) // notices a restore, and other members or operators
			return false, cmp.Or(err, r.checkAuthorNotFinished())
		})
		if err != nil {
			return err
		}
	}
	_, err := r.RefreshPinsAndIdentify(ctx)
	return err
}

// approveOpen signs the plan's ceremonies that lack the caller's approval. It reports whether it has handled any.
func (r *Run) approveOpen(ctx context.Context, handled map[string]bool) (found bool, _ error) {
	if r.Trust.File.Cluster.ID == "" {
		return false, nil
	}
	list, err := r.Client.CeremonyList(ctx, api.CeremonyListQuery{Mine: true, Limit: api.MaxPage})
	if err != nil {
		return false, err
	}
	var steps []*plan.Step
	var open []api.Ceremony
	for _, listed := range slices.Backward(list.Ceremonies) {
		step := r.plan.StepForReason(listed.Reason)
		// Any client can give a reason that names the plan. That must not stop it.
		notByAuthor := listed.AskedBy != nil && listed.AskedBy.Fingerprint != r.plan.Doc.Author
		if step == nil || handled[listed.ID] || notByAuthor {
			continue
		}
		switch c, err := r.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: listed.ID}); {
		case err != nil:
			return false, fmt.Errorf("%s: %w", step, err)
		case c.State == api.CeremonyOpen:
			steps, open = append(steps, step), append(open, c)
		default: // it needs no approval any more
			handled[listed.ID], found = true, true
		}
	}
	r.precheck(ctx, open)
	for i, c := range open {
		// No step is expected: the gate finds it in the bytes to sign, and does not trust the list.
		if _, err := r.approve(ctx, c, nil); errors.As(err, new(plan.WaitingError)) {
			continue
		} else if err != nil {
			return false, fmt.Errorf("%s: %w", steps[i], err)
		}
		handled[c.ID], found = true, true
	}
	return found, nil
}

// approve signs a ceremony if the gate admits it. It is no error if other approvers were faster.
func (r *Run) approve(ctx context.Context, c api.Ceremony, expected *plan.Step) (api.Ceremony, error) {
	after, err := r.Gate.Approve(ctx, c, expected)
	if errors.Is(err, gate.ErrApprovalsClosed) || errors.As(err, new(*api.Error)) {
		now, showErr := r.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: c.ID})
		needsNoSignature := showErr == nil && (now.State != api.CeremonyOpen || r.hasSigned(now))
		if errors.Is(err, gate.ErrApprovalsClosed) || needsNoSignature {
			c.State, c.Outcome, c.Detail, c.Approvals = now.State, now.Outcome, now.Detail, now.Approvals
			return c, showErr
		}
	}
	return after, err
}

func (r *Run) hasSigned(c api.Ceremony) bool { return wire.IsApprovedBy(c, r.own) }

// withResumeHint adds the hint to repeat the command to an error that has no other.
func withResumeHint(err error) error {
	return hints.Wrap(cmp.Or(session.Hint(err), "give the same command again: it goes on with this step"), err)
}

// announce shows a ceremony that is about to be signed. For the author, the verb does that.
func (r *Run) announce(step *plan.Step, c api.Ceremony) {
	if !r.isAuthor() {
		r.reportProgress("signing " + step.String())
		r.ShowWarnings(c.Warnings, c.WarningCauses)
	}
}
