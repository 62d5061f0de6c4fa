package operator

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
)

// PlanOptions are the caller's own settings for following a plan. They are not part of the plan.
type PlanOptions struct {
	// Progress, if set, is called when the number of finished steps changes, or what the caller waits for.
	Progress func(done int, detail string)
	// Folder gets backups and escrow files. Without it the author uses the current folder, and others store nothing.
	Folder string
	// EscrowKeys, if set, returns the caller's age keys, with which their own escrow file is checked.
	EscrowKeys func(context.Context) ([]*age.X25519Identity, error)
}

// planRun is one call of FollowPlan.
type planRun struct {
	op         *Operator
	plan       *Plan
	options    PlanOptions
	journal    journal
	own        string // the caller's fingerprint
	isOperator bool

	next        int          // all steps before this index are done
	performed   map[int]bool // the steps that this call has carried out
	doing       *planned     // the step whose do is running
	views       map[string]*planView
	viewsExpire time.Time
	failures    map[string]int // how often a member has not answered, by ID

	due            []*planned                  // the steps of the present group that the author has yet to begin
	postponed      map[*planned]api.Ceremony   // opened and not yet signed; nil while approvals are signed at once
	checked        map[exactCeremony]time.Time // when checkAhead asked about the ceremonies that passed
	created        keyAnswers
	createsQuickly bool

	mu     sync.Mutex
	shared planShared
}

// planShared is what a run shares with the goroutine that posts its progress.
type planShared struct {
	client    *client.Client
	members   []api.Endpoint
	operators []api.OperatorKey
	progress  api.PlanProgress
	reports   []api.PlanReport // verified
}

// FollowPlan follows a plan that the caller has approved to its end, and keeps p up to date. For the author it carries
// the steps out. For everybody it signs each ceremony that the plan permits, and returns [ErrPlanDiffers] at any other
// that claims to be a step. It can be interrupted at any time, and called again. It may ask [TopicRepeatStep].
func (op *Operator) FollowPlan(ctx context.Context, p *Plan, options PlanOptions) error {
	r, err := op.startPlan(ctx, p, options)
	if err != nil || r.next == len(p.steps) {
		return err
	}
	if err := r.checkOwnRecipient(ctx); err != nil {
		return err
	}
	op.run = r
	defer func() { op.run = nil }()
	defer op.idle()
	r.report("")
	if r.post(ctx) == 0 {
		op.note("no node has taken the plan, as those up to 0.3.0 cannot: " +
			"upgrade a node, or the other approvers need it as a file, which the author writes with --plan-out FILE")
	}
	running, stop := context.WithCancel(ctx)
	defer stop()
	var poster sync.WaitGroup
	poster.Go(func() {
		for cancellationIn(r.reports()).Signature == nil && retry.Pause(running, postEvery) == nil {
			r.post(running)
		}
		stop()
	})
	if r.isAuthor() {
		err = r.drive(running)
	} else {
		err = r.approveSteps(running)
	}
	stop()
	poster.Wait()
	return r.finish(context.WithoutCancel(ctx), err)
}

func (op *Operator) startPlan(ctx context.Context, p *Plan, options PlanOptions) (*planRun, error) {
	own, err := op.preparePlans(ctx)
	if err != nil {
		return nil, err
	}
	r := &planRun{
		op: op, plan: p, options: options, journal: op.journalOf(own, p.id), own: own,
		performed: map[int]bool{}, failures: map[string]int{}, created: keyAnswers{},
	}
	r.forget()
	isOwn := func(o api.OperatorKey) bool { return fsm.FingerprintOf(o.Public).String() == own }
	r.isOperator = slices.ContainsFunc(op.trust.File.Operators.Operators, isOwn)
	if err := op.reviewPlan(p, own, p.Reports); err != nil {
		return nil, err
	}
	r.next, err = readRecord[int](r.journal, recordDone)
	switch r.next = min(max(r.next, 0), len(p.steps)); {
	case err != nil || r.next == len(p.steps):
		return r, err
	case p.Refusal != nil:
		return nil, p.Refusal
	case !p.Approved:
		return nil, invalid("you have not approved plan %.16s", p.id)
	}
	r.shared.reports, r.shared.progress.Signature = p.posted().Reports, reportOf(p.Reports, own).Signature
	for _, m := range p.doc.Members {
		if m.Leaves {
			op.trust.Unpin(ctx, m.Endpoint) // the pin stays for as long as the nodes list the member
		}
	}
	return r, nil
}

func (r *planRun) isAuthor() bool { return r.own == r.plan.doc.Author }

// finish posts how the run has ended, and returns its error.
func (r *planRun) finish(ctx context.Context, err error) error {
	r.report("")
	if r.shared.progress.State = api.PlanDone; err != nil {
		r.shared.progress.State, r.shared.progress.Detail = api.PlanStopped, err.Error()
	}
	r.post(ctx)
	if err == nil {
		err = r.acceptMembers()
	} else if cancelErr := r.checkNotCancelled(); cancelErr != nil {
		err = cancelErr
	}
	reviewErr := r.op.reviewPlan(r.plan, r.own, r.reports()) // the caller sees the final state after an error too
	return cmp.Or(err, reviewErr)
}

// report tells the caller how far the plan is. The nodes learn it with the next post.
func (r *planRun) report(detail string) {
	detail = api.OneLine(detail)
	r.mu.Lock()
	s := &r.shared
	changed := s.progress.State == "" || s.progress.Done != r.next || s.progress.Detail != detail
	s.client, s.members, s.operators = r.op.client, r.op.witnessesOf(r.plan), r.op.trust.File.Operators.Operators
	s.progress.State, s.progress.Done, s.progress.Detail = api.PlanRunning, r.next, detail
	r.plan.State, r.plan.Done, r.plan.Reports = api.PlanRunning, r.next, slices.Clone(s.reports)
	r.mu.Unlock()
	if changed && r.options.Progress != nil {
		r.options.Progress(r.next, detail)
	}
	if changed && detail != "" {
		r.op.notify(EventProgress, detail)
	}
}

// post sends the progress to the members, and returns the number of reports in their answers.
func (r *planRun) post(ctx context.Context) int {
	r.mu.Lock()
	s := r.shared
	r.mu.Unlock()
	reports := r.plan.post(ctx, s.client, s.members, s.progress)
	count := len(reports)
	for _, known := range s.reports {
		reports = append(reports, undated(known))
	}
	reports = r.plan.verifyReports(s.operators, reports)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.shared.reports = reports
	return count
}

// reports returns the newest report of each person. Those with a signature are from operators, and verified.
func (r *planRun) reports() []api.PlanReport {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.shared.reports)
}

// checkNotCancelled also writes a cancellation to the journal, since the nodes may forget it.
func (r *planRun) checkNotCancelled() error {
	cancel, err := readRecord[api.PlanReport](r.journal, recordCancel)
	if cancel.Signature != nil {
		return cancelledBy(cancel)
	} else if cancel = cancellationIn(r.reports()); cancel.Signature != nil {
		return errors.Join(cancelledBy(cancel), writeRecord(r.journal, recordCancel, undated(cancel)))
	}
	return err
}

// checkValid returns an error if the plan must not go on.
func (r *planRun) checkValid(ctx context.Context) error {
	if err := r.checkNotCancelled(); err != nil {
		return err
	}
	if err := cmp.Or(ctx.Err(), r.op.checkPlan(r.plan)); err != nil {
		return err
	}
	if r.plan.doc.Cluster == "" {
		return swapRecord(r.journal, recordCluster, "", r.op.trust.File.Cluster.ID)
	}
	return nil
}

// acceptMembers accepts the pinned members whose keys the review has shown as new.
func (r *planRun) acceptMembers() error {
	var keys []string
	for _, m := range r.plan.doc.Members {
		if !m.Leaves {
			keys = append(keys, m.Fingerprint)
		}
	}
	if members := r.op.newMembersWith(keys); len(members) > 0 {
		return r.op.trust.Accept(members)
	}
	return nil
}

// approveSteps signs the ceremonies that the author opens, until all steps are done.
func (r *planRun) approveSteps(ctx context.Context) error {
	handled := map[string]bool{}
	for r.next < len(r.plan.steps) {
		_, err := r.poll(ctx, 0, func() (bool, error) {
			if err := r.checkValid(ctx); err != nil {
				return false, err
			}
			if signed, err := r.approveOpen(ctx, handled); signed || err != nil {
				return signed, err
			}
			before := r.next
			if r.plan.steps[before].group != "" && time.Now().Before(r.viewsExpire) {
				return false, nil
			}
			if err := r.advance(ctx, len(r.plan.steps)); err != nil || r.next > before {
				return true, err
			}
			r.report(r.waitingForAuthor())
			_, err := r.op.preparePlans(ctx) // notices a restore, and other members or operators
			return false, err
		})
		if err != nil {
			return err
		}
	}
	_, err := r.op.preparePlans(ctx)
	return err
}

// approveOpen signs the plan's ceremonies that lack the caller's approval, and reports whether there were any.
func (r *planRun) approveOpen(ctx context.Context, handled map[string]bool) (found bool, _ error) {
	if r.op.trust.File.Cluster.ID == "" {
		return false, nil
	}
	list, err := r.op.client.CeremonyList(ctx, api.CeremonyListQuery{Mine: true, Limit: api.MaxPage})
	var steps []*planned
	var open []api.Ceremony
	for _, listed := range slices.Backward(list.Ceremonies) {
		at := r.plan.stepNamedBy(listed.Reason)
		// Any client can give a reason that names the plan. That must not stop it.
		if at == nil || handled[listed.ID] || listed.AskedBy != nil && listed.AskedBy.Fingerprint != r.plan.doc.Author {
			continue
		}
		switch c, err := r.op.client.CeremonyShow(ctx, api.CeremonyQuery{ID: listed.ID}); {
		case err != nil:
			return false, fmt.Errorf("%s: %w", at, err)
		case c.State == api.CeremonyOpen:
			steps, open = append(steps, at), append(open, c)
		default:
			handled[listed.ID], found = true, true
		}
	}
	r.checkAhead(ctx, open)
	for i, c := range open {
		if _, err := r.op.sign(ctx, fsm.DomainApproval, c, ""); errors.As(err, new(stepWaits)) {
			continue
		} else if err != nil {
			return false, fmt.Errorf("%s: %w", steps[i], err)
		}
		handled[c.ID], found = true, true
	}
	return found, err
}

// approve signs a ceremony if the gate admits it. It is no error if other approvers were faster.
func (r *planRun) approve(ctx context.Context, c api.Ceremony) (after api.Ceremony, err error) {
	if err = r.admit(ctx, c); err == nil {
		after, err = r.op.sendSignature(ctx, fsm.DomainApproval, c, "")
	}
	if errors.Is(err, errOvertaken) || errors.As(err, new(*api.Error)) {
		now, showErr := r.op.client.CeremonyShow(ctx, api.CeremonyQuery{ID: c.ID})
		if errors.Is(err, errOvertaken) || showErr == nil && (now.State != api.CeremonyOpen || r.hasSigned(now)) {
			c.State, c.Outcome, c.Detail, c.Approvals = now.State, now.Outcome, now.Detail, now.Approvals
			return c, showErr
		}
	}
	return after, err
}

func (r *planRun) hasSigned(c api.Ceremony) bool { return signedBy(c, r.own) }

func signedBy(c api.Ceremony, fingerprint string) bool {
	return slices.ContainsFunc(c.Approvals, func(a api.Approval) bool { return a.Operator == fingerprint })
}

// resumable adds the hint to repeat the command to an error that has no other.
func resumable(err error) error {
	return hints.With(cmp.Or(Hint(err), "give the same command again: it goes on with this step"), err)
}
