// Package board stores the plans that operators post to a node, so that other operators and approvers can find them.
// A plan is a signed list of steps, and a report is one caller's statement of its progress. A [Board] holds both in
// memory only, and does not verify the content of a plan.
//
// An operator's report lists the approvers who may see the plan. Those approvers can then post reports of their own,
// which are dropped when no operator's report lists them any more. A plan is dropped with its last report.
//
// Each caller has a fixed quota of reports, and exceeding it evicts only one of that caller's own. No caller can
// therefore remove, replace or hide what another operator has posted.
package board

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
)

// Board holds the posted plans and their reports. It is safe for concurrent use. The zero value is an empty board.
type Board struct {
	mu    sync.Mutex
	plans map[string]*plan // by ID
}

// Caller identifies the person who posts or reads a plan.
type Caller struct {
	Name, Fingerprint string
	Role              api.Who
}

type plan struct {
	document []byte
	summary  func() plandoc.Summary // parses document on the first call
	reports  map[string]report      // the latest report of each caller, by fingerprint
}

type report struct {
	api.PlanProgress
	poster    Caller
	postedAt  time.Time
	approvers []string // the fingerprints of the approvers who may see the plan, if poster is an operator
}

// Post stores the caller's report on a plan, and returns the plan without its document, the encoded steps. The first
// post of a plan must include the document.
//
// The report replaces the caller's previous one. However, a cancellation is final: if the previous report cancelled
// the plan, the new one is ignored.
func (b *Board) Post(caller Caller, req api.PlanPostRequest, now time.Time) (api.PostedPlan, error) {
	if err := validatePost(req); err != nil {
		return api.PostedPlan{}, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	p := b.plans[req.ID]
	if p == nil && len(req.Document) > 0 {
		p = &plan{document: req.Document, reports: map[string]report{}}
		p.summary = sync.OnceValue(func() plandoc.Summary { return plandoc.Summarise(p.document) })
	}
	if p == nil || !p.visibleTo(caller) {
		return api.PostedPlan{}, notFound(req.ID)
	}

	previous, hasReported := p.reports[caller.Fingerprint]
	if !hasReported {
		b.evictIfAtLimitLocked(caller)
	}
	if previous.State != api.PlanCancelled {
		req.Detail = api.OneLine(req.Detail)
		p.reports[caller.Fingerprint] = report{PlanProgress: req.PlanProgress, poster: caller, postedAt: now,
			approvers: req.Approvers}
	}
	if b.plans == nil {
		b.plans = map[string]*plan{}
	}
	b.plans[req.ID] = p
	b.dropOrphansLocked() // the eviction or a shorter list of approvers may have left some
	return p.toWire(req.ID, now), nil
}

// Summary describes a posted plan. It returns the zero value if the plan is unknown or cannot be parsed.
func (b *Board) Summary(id string) plandoc.Summary {
	b.mu.Lock()
	p := b.plans[id]
	b.mu.Unlock()
	if p == nil {
		return plandoc.Summary{}
	}
	return p.summary()
}

func validatePost(req api.PlanPostRequest) error {
	states := []api.PlanState{api.PlanRunning, api.PlanStopped, api.PlanDone, api.PlanCancelled}
	malformedFingerprint := func(f string) bool { return len(f) != 2*sha256.Size } // a SHA-256 in hex
	switch {
	case len(req.Document) > api.MaxPlan:
		return apiError(api.CodeTooLarge,
			"the plan is too large: %d bytes, but the limit is %d", len(req.Document), api.MaxPlan)
	case len(req.Document) > 0 && api.PlanID(req.Document) != req.ID:
		return apiError(api.CodeBadRequest, "malformed request: the plan ID must be the SHA-256 of the plan document")
	case !slices.Contains(states, req.State) || req.Done < 0:
		return apiError(api.CodeBadRequest,
			"malformed request: the state must be one of %q; the field done must not be negative", states)
	case max(len(req.Detail), len(req.Signature), len(req.RestoreSignature)) > api.MaxPlanReport:
		return apiError(api.CodeBadRequest,
			"malformed request: detail and signature must be at most %d bytes each", api.MaxPlanReport)
	case len(req.Approvers) > api.MaxPlanApprovers || slices.ContainsFunc(req.Approvers, malformedFingerprint):
		return apiError(api.CodeBadRequest,
			"malformed request: approvers must be a list of at most %d valid fingerprints", api.MaxPlanApprovers)
	}
	return nil
}

// evictIfAtLimitLocked evicts one report of a caller whose quota is full: the oldest that is done or cancelled, or
// otherwise the oldest of all. b.mu must be held.
func (b *Board) evictIfAtLimitLocked(caller Caller) {
	var reported, finished []*plan
	for _, p := range b.plans {
		if r, ok := p.reports[caller.Fingerprint]; ok {
			reported = append(reported, p)
			if r.State == api.PlanDone || r.State == api.PlanCancelled {
				finished = append(finished, p)
			}
		}
	}
	if len(reported) < api.MaxPlansPerCaller {
		return
	}
	candidates := reported
	if len(finished) > 0 {
		candidates = finished
	}
	oldest := slices.MinFunc(candidates, func(p, q *plan) int {
		return p.reports[caller.Fingerprint].postedAt.Compare(q.reports[caller.Fingerprint].postedAt)
	})
	delete(oldest.reports, caller.Fingerprint)
}

// Expire drops the reports that are too old, and those of callers who no longer have their role.
func (b *Board) Expire(now time.Time, hasRole func(Caller) bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, p := range b.plans {
		maps.DeleteFunc(p.reports, func(_ string, r report) bool {
			return now.Sub(r.postedAt) > api.PlanRetention || !hasRole(r.poster)
		})
	}
	b.dropOrphansLocked()
}

// dropOrphansLocked drops the reports of approvers who may no longer see their plan, and then the plans that have no
// report left. b.mu must be held.
func (b *Board) dropOrphansLocked() {
	for id, p := range b.plans {
		maps.DeleteFunc(p.reports, func(_ string, r report) bool { return !p.visibleTo(r.poster) })
		if len(p.reports) == 0 {
			delete(b.plans, id)
		}
	}
}

// List returns the plans that the caller may see, without their documents.
func (b *Board) List(caller Caller, now time.Time) api.PostedPlans {
	b.mu.Lock()
	defer b.mu.Unlock()
	list := api.PostedPlans{Plans: []api.PostedPlan{}}
	for _, id := range b.matchingIDsLocked(caller, "" /* prefix */) {
		list.Plans = append(list.Plans, b.plans[id].toWire(id, now))
	}
	return list
}

// Lookup returns a plan with its document, by its ID or a unique prefix of it.
func (b *Board) Lookup(caller Caller, prefix string, now time.Time) (api.PostedPlan, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	ids := b.matchingIDsLocked(caller, prefix)
	switch {
	case len(ids) == 0 || prefix == "":
		return api.PostedPlan{}, notFound(prefix)
	case len(ids) > 1:
		return api.PostedPlan{}, apiError(api.CodeBadRequest, "%q matches several plans: specify the full ID", prefix)
	}
	p := b.plans[ids[0]]
	wire := p.toWire(ids[0], now)
	wire.Document = p.document
	return wire, nil
}

// matchingIDsLocked returns the sorted IDs that start with prefix, among the plans that caller may see.
func (b *Board) matchingIDsLocked(caller Caller, prefix string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(b.plans)), func(id string) bool {
		return !strings.HasPrefix(id, prefix) || !b.plans[id].visibleTo(caller)
	})
}

// visibleTo reports whether c may see the plan. Only approvers are restricted: an operator's report must name them.
func (p *plan) visibleTo(c Caller) bool {
	if c.Role != api.Approver {
		return true
	}
	for _, r := range p.reports {
		if r.poster.Role == api.Operator && slices.Contains(r.approvers, c.Fingerprint) {
			return true
		}
	}
	return false
}

// toWire returns the API form of the plan, without its document.
func (p *plan) toWire(id string, now time.Time) api.PostedPlan {
	wire := api.PostedPlan{ID: id}
	for _, r := range p.reports {
		wire.Reports = append(wire.Reports, api.PlanReport{
			Name: r.poster.Name, Fingerprint: r.poster.Fingerprint, PlanProgress: r.PlanProgress,
			AgeSeconds: int64(max(now.Sub(r.postedAt), 0) / time.Second),
		})
	}
	slices.SortFunc(wire.Reports, func(a, b api.PlanReport) int { return cmp.Compare(a.Name, b.Name) })
	return wire
}

func apiError(code api.Code, format string, args ...any) *api.Error {
	return &api.Error{Code: code, Message: fmt.Sprintf(format, args...)}
}

func notFound(id string) error {
	err := apiError(api.CodeNotFound, "this node has no plan %.64q", id)
	err.Hint = hints.For(cause.PlanNotOnNode)
	return err
}
