package operator

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
)

// engine reviews, approves and follows plans for one person.
type engine struct {
	*session
	journals journals
}

func newEngine(s *session) *engine { return &engine{session: s, journals: newJournals(s.trust.Path)} }

// reviewedPlan is a plan with what the caller knows about it. The type Plan of package operator explains the first
// group of fields.
type reviewedPlan struct {
	*parsedPlan

	Author         string
	Mine, Approved bool
	Lines          []reviewLine
	StepReviews    []stepReview
	State          api.PlanState
	Done           int
	Reports        []api.PlanReport
	Refusal        error

	after     *safety.Projection // the protections after the plan; nil if they are not known
	effects   []reviewLine       // what follows from those
	drafted   bool               // this program has made the plan
	earlier   *reviewedPlan      // the author's last plan with the same intention, if this one is a draft
	overtaken error              // what has changed in the cluster so that the plan cannot go on
	runners   []runner           // one for each step
}

// parseForReview returns a plan that has yet to be reviewed.
func parseForReview(content []byte) (*reviewedPlan, error) {
	parsed, err := parsePlan(content)
	if err != nil {
		return nil, err
	}
	p := &reviewedPlan{parsedPlan: parsed}
	for _, at := range p.steps {
		p.runners = append(p.runners, newRunner(at.step))
	}
	return p, nil
}

// planDraft is what a command knows about its new plan.
type planDraft struct {
	intention, reason string
	lifetime          time.Duration    // 0 is a day
	members           []plandoc.Member // the other pinned members are added
	steps             []step
	earlier           *reviewedPlan // the caller's last plan with the same intention, or nil
}

// newPlan returns a plan with the caller as its author. It signs and stores nothing. If the cluster file has no ID
// yet, the plan is one that creates the cluster.
func (e *engine) newPlan(ctx context.Context, draft planDraft) (*reviewedPlan, error) {
	own, err := e.preparePlans(ctx)
	if err != nil {
		return nil, err
	}
	file, now := e.trust.File, time.Now().UTC()
	doc := plandoc.Document{
		Format: plandoc.Format, Intention: draft.intention, Reason: draft.reason, Author: own, Nonce: rand.Text(),
		Created: now, Deadline: now.Add(cmp.Or(draft.lifetime, 24*time.Hour)), Cluster: file.Cluster.ID,
		Incarnation: max(file.Cluster.Incarnation, 1), Operators: *file.Operators, Members: slices.Clone(draft.members),
	}
	if doc.Cluster != "" {
		sharing, err := e.client.DKEKStatus(e.traced(ctx))
		if err != nil {
			return nil, err
		}
		doc.Epoch, doc.KCV = sharing.Epoch, sharing.KCV
	}
	for _, m := range clusterfile.Without(e.trust.Members(), endpointsOf(draft.members)) {
		doc.Members = append(doc.Members, plandoc.Member{Endpoint: m})
	}
	doc.Steps = make([]plandoc.Step, len(draft.steps))
	for i, s := range draft.steps {
		if doc.Steps[i], err = encodeStep(s); err != nil {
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
	p.drafted, p.earlier = true, draft.earlier
	if err := e.reviewPlan(p, own, nil); err != nil {
		return p, err
	}
	e.forecast(ctx, p)
	return p, nil
}

// preparePlans updates the pins, and returns the caller's fingerprint. A member may be gone: the plan may remove it.
func (e *engine) preparePlans(ctx context.Context) (own string, err error) {
	if file := e.trust.File; file == nil || file.Operators == nil || file.Cluster.ID != "" {
		if _, err := e.pinnedOperators(ctx); err != nil {
			return "", err
		}
		if err := e.trust.Refresh(ctx); err != nil && !errors.Is(err, ErrMemberGone) {
			return "", err
		}
	}
	_, own, err = e.signer(ctx)
	return own, err
}

// findPlan returns the newest plan with this intention that the caller has approved, or nil. It can be continued
// unless its State is done or it has a Refusal.
func (e *engine) findPlan(ctx context.Context, intention string) (*reviewedPlan, error) {
	own, err := e.preparePlans(ctx)
	if err != nil {
		return nil, err
	}
	stored, err := e.journals.plans(own, "")
	if err != nil {
		return nil, err
	}
	plans, err := e.reviewAll(stored, own)
	for _, p := range plans {
		if p.doc.Intention == intention && p.Approved &&
			(p.doc.Cluster == "" || p.doc.Cluster == e.trust.File.Cluster.ID) {
			err := e.syncPlan(ctx, p)
			if e.refuseOvertaken(ctx, p); p.overtaken != nil {
				e.note("plan %.16s is not resumed: %v", p.id, p.overtaken)
			}
			return p, err
		}
	}
	return nil, err
}
