package survey

import (
	"cmp"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// A plan is a signed list of steps that an operator's command executes. The members record the progress of each
// plan, so that they can report a plan that has stopped halfway. The author's command posts its progress to a
// member while it runs. The other members learn of it by polling, and merge it into their own records.
const (
	maxPlans    = 200 // the maximum number of plans that are tracked
	maxPlanText = 300 // the maximum length of each text field of a plan
)

// planProgress records the progress of one plan. Done and Ended only ever advance, so members can merge their
// records in any order.
type planProgress struct {
	ID          string `cbor:"1,keyasint"`
	Author      string `cbor:"2,keyasint"` // the operator's name
	Intention   string `cbor:"3,keyasint"` // identifies the author's command, and is the same if that is repeated
	Incarnation uint64 `cbor:"4,keyasint"`
	Created     int64  `cbor:"5,keyasint"` // Unix milliseconds, like the other times
	Deadline    int64  `cbor:"6,keyasint"`
	Steps       int    `cbor:"7,keyasint"`
	Done        int    `cbor:"8,keyasint"`  // the number of completed steps
	Ended       bool   `cbor:"9,keyasint"`  // the plan is complete, cancelled, or superseded by a later plan
	Reported    int64  `cbor:"10,keyasint"` // when its author last reported
	Running     bool   `cbor:"11,keyasint"` // the plan was running according to that report
}

// RecordPlanReport records what an operator has posted about a plan: the author's progress, or anybody's cancellation.
func (p *Peers) RecordPlanReport(id string, plan plandoc.Summary, posted api.PlanReport) {
	update := planProgress{
		ID: id, Intention: plan.Intention, Incarnation: plan.Incarnation, Steps: plan.Steps,
		Created: plan.Created.UnixMilli(), Deadline: plan.Deadline.UnixMilli(),
		Ended: posted.State == api.PlanCancelled,
	}
	isFromAuthor := posted.Fingerprint == plan.Author
	if isFromAuthor {
		update.Author = posted.Name
		update.Done = posted.Done
		update.Ended = update.Ended || posted.Done >= plan.Steps
		update.Reported = p.node.Now().UnixMilli()
		update.Running = posted.State == api.PlanRunning
	}
	// Before Start has loaded the stored progress, an update would overwrite it.
	if p.started.Load() && (isFromAuthor || update.Ended) {
		p.recordPlans([]planProgress{update})
	}
}

// recordPlans merges updates into the progress of plans, and persists the result if it has changed.
func (p *Peers) recordPlans(updates []planProgress) {
	p.plans.Update(func(plans *[]planProgress) bool {
		before := *plans
		*plans = mergePlans(before, updates[:min(len(updates), maxPlans)], p.node.Now())
		return !slices.EqualFunc(before, *plans, func(a, b planProgress) bool {
			a.Reported = b.Reported // Reported changes every second, which does not justify a write to disk
			return a == b
		})
	})
}

// mergePlans merges updates into a copy of known. It returns at most maxPlans plans, newest first.
func mergePlans(known, updates []planProgress, now time.Time) []planProgress {
	all := slices.Clone(known)
	for _, update := range updates {
		// The update may come from another member, so limit its texts and its timestamp.
		for _, field := range []*string{&update.ID, &update.Author, &update.Intention} {
			*field = text.Truncate(api.OneLine(*field), maxPlanText)
		}
		update.Reported = min(update.Reported, now.UnixMilli())
		i := slices.IndexFunc(all, func(p planProgress) bool { return p.ID == update.ID })
		if i < 0 {
			if !update.isOutsideRetention(now) {
				all = append(all, update)
			}
			continue
		}
		stored := &all[i]
		stored.Done = max(stored.Done, update.Done)
		stored.Ended = stored.Ended || update.Ended
		// The later report wins. In a tie, "not running" wins, so that the order of merging does not matter.
		if update.Reported > stored.Reported || (update.Reported == stored.Reported && !update.Running) {
			stored.Reported, stored.Running = update.Reported, update.Running
		}
	}
	// A plan that has not ended stays, because this node's clock may be wrong. StoppedPlans omits it meanwhile.
	all = slices.DeleteFunc(all, func(p planProgress) bool { return p.Ended && p.isOutsideRetention(now) })
	slices.SortFunc(all, func(a, b planProgress) int {
		return cmp.Or(cmp.Compare(b.Created, a.Created), cmp.Compare(a.ID, b.ID))
	})

	// A plan is superseded once a later plan with the same intention has completed a step.
	laterPlanBegun := map[string]bool{} // by intention; the loop visits later plans first
	for i, p := range all {
		all[i].Ended = p.Ended || laterPlanBegun[p.Intention]
		laterPlanBegun[p.Intention] = laterPlanBegun[p.Intention] || p.Done > 0
	}

	// If there are too many plans, first evict the oldest of those that have ended, expired or completed no step.
	for i := len(all) - 1; i >= 0 && len(all) > maxPlans; i-- {
		if all[i].Ended || all[i].Done == 0 || all[i].isOutsideRetention(now) {
			all = slices.Delete(all, i, i+1)
		}
	}
	return all[:min(len(all), maxPlans)]
}

// isOutsideRetention reports whether the plan's deadline passed too long ago, or is implausibly far in the future.
func (p planProgress) isOutsideRetention(now time.Time) bool {
	left := time.UnixMilli(p.Deadline).Sub(now)
	return left < -api.PlanRetention || left > plandoc.MaxLifetime+api.PlanRetention
}

// StoppedPlans returns the plans of the current incarnation that may have started, but are neither running nor ended.
func (p *Peers) StoppedPlans(view *fsm.View) (stopped []api.StoppedPlan) {
	now := p.node.Now()
	for _, plan := range p.plans.Value() {
		// A command that is killed leaves Running set, and may not have reported its last steps.
		stillRunning := plan.Running && now.Sub(time.UnixMilli(plan.Reported)).Abs() < plandoc.ReportTTL
		mayHaveBegun := plan.Done > 0 || plan.Running
		interrupted := mayHaveBegun && !stillRunning && !plan.Ended
		if interrupted && !plan.isOutsideRetention(now) && plan.Incarnation == view.Incarnation() {
			stopped = append(stopped, api.StoppedPlan{
				ID: plan.ID, Author: plan.Author, Intention: plan.Intention, Done: plan.Done, Steps: plan.Steps,
			})
		}
	}
	return stopped
}
