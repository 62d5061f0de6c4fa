// Package engine reviews plans, exchanges them through the cluster's members, and runs them.
//
// A plan is a signed list of steps that each approver reviews once. Everyone involved then follows the plan with their
// own program: the author's program executes the steps, and the other programs sign the ceremonies that those steps
// open. Consecutive steps that may run in any order form a group.
//
// Start with [Engine.NewPlan] or [Engine.ReviewPlan], which lead to [Engine.ApprovePlan] and [Engine.FollowPlan]. Each
// kind of step has a [runner]. In this package, the caller is the person whose program this is, and the pins are the
// members and operators in that person's cluster file.
//
// The package maintains these invariants:
//
//   - Every approval of a ceremony goes through package gate, which checks the ceremony against the plan.
//   - A step counts as done only when a majority of the members shows its result, because a single node may be
//     malicious. [Run.hasState] has the exceptions.
//   - The caller's decisions and progress are recorded in a local journal, so that an interrupted run can be resumed.
package engine

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// Engine reviews, approves and follows plans for one person.
type Engine struct {
	*session.Session
	EscrowDir     string // the directory of the escrow file from which the caller has drafted a plan
	EscrowContent []byte // the content of that file
	journals      journal.Store
	restoreNodes  []api.Endpoint // see BeginRestore; nil otherwise
}

// New returns an engine that uses the journals that belong to the session's cluster file.
func New(s *session.Session) *Engine {
	return &Engine{Session: s, journals: journal.Open(s.Trust.Path)}
}

// ReviewedPlan is a plan together with its state, as known to the caller, and its review: the explanation that the
// caller reads before approving.
type ReviewedPlan struct {
	*plan.Plan

	Author      string        // the author's name
	Mine        bool          // the caller is the author
	Approved    bool          // the journal records the caller's approval
	Lines       []review.Line // the review of the plan as a whole
	StepReviews []review.Step
	State       api.PlanState
	Done        int              // the number of finished steps
	Reports     []api.PlanReport // each person's approval or cancellation, and their progress
	Refusal     error            // why the plan cannot be approved or continued; nil if it can

	Restore       *LocalRestore      // nil unless the caller has computed the restore with which the plan begins
	After         *safety.Projection // the predicted state of the cluster after the plan; nil if unknown
	forecast      []review.Line      // the review lines that AddForecast computes
	drafted       bool               // NewPlan created this plan, so its author may not have signed it yet
	previous      *ReviewedPlan      // the author's last plan with the same intention, if this one is a draft
	infeasibleErr error              // the change in the cluster that prevents the plan from continuing
	runners       []runner           // one for each step

	// BeforeApproval, if set, is the drafter's last check before the caller signs the plan.
	BeforeApproval func(context.Context) error
}

// parseForReview parses a plan document and creates the runners of its steps. The result has yet to be reviewed.
func parseForReview(content []byte) (*ReviewedPlan, error) {
	parsed, err := plan.Parse(content)
	if err != nil {
		return nil, err
	}
	p := &ReviewedPlan{Plan: parsed}
	for _, step := range p.Steps {
		p.runners = append(p.runners, newRunner(step.Terms))
	}
	return p, nil
}

// Draft is the input from which [Engine.NewPlan] creates a plan.
type Draft struct {
	Intention string // what the plan is to achieve; a repeated command finds its plan by this text
	Reason    string
	NotLost   []string         // see [plandoc.Document.NotLost]
	Lifetime  time.Duration    // 0 means 24 hours
	Members   []plandoc.Member // NewPlan adds any other pinned members
	Steps     []plan.Terms
	Previous  *ReviewedPlan // the caller's last plan with the same intention, or nil
	Restore   *LocalRestore // set if the first step is a restore, in which case Members must be complete

	// CardWarnings are added to the review of each step that adopts the existing keys on a node's card, by node ID.
	// They are not signed: every operator derives them from the node's inventory.
	CardWarnings map[string][]string
}

// NewPlan returns a plan with the caller as its author. It signs and stores nothing. If the cluster file has no ID
// yet, the plan is one that creates the cluster.
func (e *Engine) NewPlan(ctx context.Context, draft Draft) (*ReviewedPlan, error) {
	own, err := e.RefreshPinsAndIdentify(ctx)
	if err != nil {
		return nil, err
	}
	file, now := e.Trust.File, time.Now().UTC()
	doc := plandoc.Document{
		Format: plandoc.Format, Intention: draft.Intention, Reason: draft.Reason, Author: own, Nonce: rand.Text(),
		Created: now, Deadline: now.Add(cmp.Or(draft.Lifetime, 24*time.Hour)), Cluster: file.Cluster.ID,
		Incarnation: max(file.Cluster.Incarnation, 1), Operators: *file.Operators, Members: slices.Clone(draft.Members),
		NotLost: draft.NotLost,
	}
	if marker.NotLostSerials(doc.Reason) != nil { // the approvers could not tell it from the marker of a stored plan
		return nil, session.Invalidf("a reason cannot declare that a device is not lost: use --not-lost SERIAL")
	}
	if draft.Restore != nil {
		doc.Cluster, doc.Incarnation = draft.Restore.Statement.Cluster.String(), draft.Restore.Statement.Incarnation
		doc.Epoch, doc.KCV = gate.RestoredSharing(draft.Restore.State)
	} else if err := e.addCurrentCluster(ctx, &doc); err != nil {
		return nil, err
	}
	doc.Steps = make([]plandoc.Step, len(draft.Steps))
	for i, s := range draft.Steps {
		if doc.Steps[i], err = plan.EncodeStep(s); err != nil {
			return nil, err
		}
	}
	content, err := json.Marshal(doc)
	if err != nil {
		return nil, err
	}
	p, err := parseForReview(content)
	if err != nil {
		return nil, err
	}
	p.drafted, p.previous, p.Restore = true, draft.Previous, draft.Restore
	if err := e.reviewPlan(p, own, nil); err != nil {
		return p, err
	}
	e.AddForecast(ctx, p)
	return p, nil
}

// addCurrentCluster adds the current sharing, and the pinned members that are missing, to a new plan's document.
func (e *Engine) addCurrentCluster(ctx context.Context, doc *plandoc.Document) error {
	if doc.Cluster != "" {
		if err := e.CheckNotLostSupported(ctx, doc.NotLost); err != nil {
			return err
		}
		sharing, err := e.Client.DKEKStatus(e.WithTrace(ctx))
		if err != nil {
			return err
		}
		doc.Epoch, doc.KCV = sharing.Epoch, sharing.KCV
	}
	for _, m := range clusterfile.SubtractMembers(e.Trust.Members(), plan.MemberEndpoints(doc.Members)) {
		doc.Members = append(doc.Members, plandoc.Member{Endpoint: m})
	}
	return nil
}

// RefreshPinsAndIdentify updates the pins and returns the caller's fingerprint. It tolerates a pinned member that has
// left the cluster, because the plan may have removed that member.
func (e *Engine) RefreshPinsAndIdentify(ctx context.Context) (own string, err error) {
	file := e.Trust.File
	awaitsSetup := file != nil && file.Operators != nil && file.Cluster.ID == "" // the cluster does not exist yet
	if !awaitsSetup && !e.isRestoring() {
		if _, err := e.PinnedOperators(ctx); err != nil {
			return "", err
		}
		if err := e.Trust.Refresh(ctx); err != nil && !errors.Is(err, session.ErrMemberGone) {
			return "", err
		}
	}
	_, own, err = e.Signer(ctx)
	return own, err
}

// FindPlan returns the newest plan with this intention that the caller has approved, or nil. The plan can be continued
// unless its State is [api.PlanDone] or it has a Refusal.
func (e *Engine) FindPlan(ctx context.Context, intention string) (*ReviewedPlan, error) {
	own, err := e.RefreshPinsAndIdentify(ctx)
	if err != nil {
		return nil, err
	}
	stored, err := e.journals.Plans(own, "")
	if err != nil {
		return nil, err
	}
	plans, err := e.reviewAll(stored, own) // plans is empty on error
	for _, p := range plans {
		ofThisCluster := p.Doc.Cluster == "" || p.Doc.Cluster == e.Trust.File.Cluster.ID // a set-up has no cluster ID
		if p.Doc.Intention == intention && p.Approved && ofThisCluster {
			syncErr := e.SyncPlan(ctx, p)
			e.refuseInfeasible(ctx, p)
			if p.infeasibleErr != nil {
				e.Notef("plan %.16s cannot be resumed: %v", p.ID, p.infeasibleErr)
			}
			return p, syncErr
		}
	}
	return nil, err
}
