package httpapi

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A rekey replaces the DKEK (device key encryption key) in five steps:
//
//  1. Deal: the holders generate the shares of a new DKEK.
//  2. Rewrap: one member, the writer, wraps every key under the new DKEK. Another, the checker, verifies that.
//  3. Refill: each device is provisioned with the new DKEK.
//  4. Drop: the leader deletes the wrapped keys that depend on the former DKEK.
//  5. Retire: a reshare erases the shares of the former DKEK.

// openRekey opens the ceremony for the deal or the rewrap step.
func openRekey(ctx context.Context, r *request, q *api.RekeyRequest) (api.Ceremony, error) {
	options, err := r.ceremonyOptions(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	options.AcceptOutage = q.AcceptOutage
	if q.AcceptOutage && q.Step != api.RekeyDeal {
		return api.Ceremony{}, local.Malformed(`malformed request: accept_outage is valid only for the step "deal"`)
	}
	// RekeyHosts names the writer and the checker, which only a rewrap has.
	if q.Step == api.RekeyDeal && q.RekeyHosts == (api.RekeyHosts{}) {
		return r.openedResponse(r.server.ceremonies.OpenRekey(ctx, options))
	}
	if q.Step != api.RekeyRewrap {
		return api.Ceremony{}, local.Malformed(
			`malformed request: step must be "rewrap" or "deal"; only "rewrap" accepts a writer or a checker`)
	}
	hosts, err := r.resolveWriterAndChecker(ctx, q.RekeyHosts)
	if err != nil {
		return api.Ceremony{}, err
	}
	return r.openedResponse(r.server.ceremonies.OpenRewrap(ctx, hosts[0] /* writer */, hosts[1] /* checker */, options))
}

// checkRekey reports what would block a rekey and which outages it would cause, without starting one.
func checkRekey(ctx context.Context, r *request, q *api.RekeyHosts) (api.RekeyCheck, error) {
	hosts, err := r.resolveWriterAndChecker(ctx, *q)
	if err != nil {
		return api.RekeyCheck{}, err
	}
	check, err := r.server.ceremonies.CheckRekey(ctx, hosts[0] /* writer */, hosts[1] /* checker */)
	wire := api.RekeyCheck{
		Obstacles: append([]string{}, check.Obstacles...), Outages: check.Outages, MissingShares: check.MissingShares,
		Warnings: check.Warnings, WarningCauses: safety.WarningCauses(check.Warnings),
	}
	if m, ok := r.view.Member(check.Writer); ok {
		wire.Writer = m.Name
	}
	if m, ok := r.view.Member(check.Checker); ok {
		wire.Checker = m.Name
	}
	return wire, err
}

// resolveWriterAndChecker returns the IDs of the writer and the checker, in that order. An ID is zero if the
// request leaves the choice to the node.
func (r *request) resolveWriterAndChecker(ctx context.Context, q api.RekeyHosts) (hosts [2]dkek.NodeID, err error) {
	if _, err := r.node.Membership(); err != nil {
		return hosts, err
	}
	if err := r.refreshView(ctx); err != nil {
		return hosts, err
	}
	for i, name := range []string{q.Writer, q.Checker} {
		if name == "" {
			continue
		}
		m, err := findMember(r.view, name)
		if err != nil {
			return hosts, err
		}
		hosts[i] = m.ID
	}
	return hosts, nil
}

// rekeySteps lists the steps of a rekey, indexed by step number. A completed rekey has the number 0.
var rekeySteps = []string{
	api.RekeyDone, api.RekeyDeal, api.RekeyRewrap, api.RekeyRefill, api.RekeyDrop, api.RekeyRetire,
}

// rekeyStatus returns the progress of the most recent rekey, or nil if none has begun. proven is the current sharing.
// facts describes the condition of the members' shares and devices. The result's Todo is advice for the operators.
func rekeyStatus(view *fsm.View, facts safety.Facts, proven *fsm.SharingRow) *api.Rekey {
	r := &api.Rekey{Step: api.RekeyDeal, FormerKCV: proven.KCV.String(),
		Todo: "a ceremony to distribute the shares of a new DKEK is open; nothing has changed yet"}
	// A staged sharing has been dealt, but becomes current only once it is proven to work in a device.
	staged, hasStaged := stagedAfter(view, proven)
	switch openDeals := openCeremoniesOfStep(view, api.RekeyDeal); {
	case openDeals != nil: // r already describes an open deal
	case hasStaged && staged.Plan.IsRekey():
		r.Todo = "the shares of a new DKEK are distributed, and it takes effect once each holder has tested it: " +
			hints.For(cause.NewDKEKUntested)
	case proven.Plan.Former == nil: // the DKEK has never been replaced
		return nil
	default:
		r = rekeyStatusAfterDeal(view, facts, proven.Plan.Former)
	}
	r.Number, r.Ceremonies = slices.Index(rekeySteps, r.Step), openCeremoniesOfStep(view, r.Step)
	return r
}

// rekeyStatusAfterDeal returns the progress of a rekey whose new DKEK has become the current one. former describes
// the DKEK that was replaced. Until that DKEK is retired, the result has the first step with work left.
func rekeyStatusAfterDeal(view *fsm.View, facts safety.Facts, former *dkek.Former) *api.Rekey {
	cluster, _ := view.Cluster()
	counts := view.RekeyCounts()
	r := &api.Rekey{
		FormerKCV: former.KCV.String(), ReplacedAt: new(local.FromLogTime(cluster.Replaced)),
		NotRewrapped: counts.NotRewrapped, FormerBlobs: counts.FormerBlobs, EscrowDue: facts.EscrowDue(),
		// Holders takes a minimum state: a share counts even if it is temporarily unavailable, but not if damaged.
		FormerHolders: facts.Former.Holders(safety.ShareUnavailable), FormerThreshold: facts.Former.Threshold,
	}
	for _, m := range view.MembersWithFormerDKEK() {
		r.NotRefilled = append(r.NotRefilled, m.Name)
	}
	slices.Sort(r.NotRefilled)

	switch {
	case !former.RetainsShares(): // the former DKEK has been retired
		r.Step, r.Todo = api.RekeyDone, "the former DKEK may still be in devices that left the cluster, "+
			"in share and escrow files, and in copies of data directories"
	case view.RewrapDue():
		r.Step, r.Todo = api.RekeyRewrap, "the keys still depend on the former DKEK, "+
			"and devices that have it cannot generate keys. "+hints.For(cause.RewrapDue)
	case r.NotRefilled != nil:
		r.Step, r.Todo = api.RekeyRefill, refillTodo(facts, r.NotRefilled)
	case counts.FormerBlobs > 0:
		r.Step, r.Todo = api.RekeyDrop, fmt.Sprintf("the former DKEK can still decrypt %s in new backups. "+
			"The leader deletes the old wrapped keys automatically, "+
			"once enough share holders respond and no device is being provisioned",
			words.Count(counts.FormerBlobs, "key version"))
	default:
		r.Step, r.Todo = api.RekeyRetire, fmt.Sprintf(
			"the nodes still hold shares of the DKEK that was replaced on %s, and a reshare does not renew them. %s",
			r.ReplacedAt.UTC().Format(time.DateOnly), hints.For(cause.FormerDKEKHeld))
	}
	// If too many shares are lost during the rekey, advice on recovery replaces the advice for the step.
	if lost := facts.DescribeShareLoss(); lost != "" && former.RetainsShares() {
		r.Todo = lost + ": " + facts.RecoveryAdvice()
	}
	return r
}

// refillTodo returns the advice for the refill step: which operations are refused, and what blocks the step.
func refillTodo(facts safety.Facts, notRefilled []string) string {
	text := fmt.Sprintf("the former DKEK can decrypt keys in new backups until the devices of %s have the new one, "+
		"and no key can be created or rotated until enough devices have it", strings.Join(notRefilled, ", "))
	refills := facts.PendingRefills()
	blockers := slices.Concat(refills.Unavailable, refills.Failures, facts.RefillOutages())
	if facts.EscrowDue() { // escrow or share files are known for the former DKEK, but not for the new one
		blockers = append(blockers,
			"the new DKEK needs an escrow, so collect a .person file from each of its people to pass to the command")
	}
	// No device can be refilled while too few shares are available, so that is reported as the only blocker.
	if shortage := facts.DescribeShareShortage(); shortage != "" {
		blockers = []string{shortage + ": " + facts.RecoveryAdvice()}
	}
	if len(blockers) > 0 {
		text += ". First, " + strings.Join(blockers, "; ") + ". Then"
	}
	return text + ": " + hints.For(cause.RefillDue)
}

// openCeremoniesOfStep returns the IDs of the open ceremonies that belong to a step of a rekey.
func openCeremoniesOfStep(view *fsm.View, step string) (ids []string) {
	for c := range view.OpenCeremonies() {
		belongs := false
		switch c.Kind {
		case fsm.CeremonyRewrap:
			belongs = step == api.RekeyRewrap
		case fsm.CeremonyProvision:
			belongs = step == api.RekeyRefill
		case fsm.CeremonyReshare:
			// The deal and the retire step both run as a reshare. Only the ceremony request, which is encoded in
			// c.Open, distinguishes them from each other and from an ordinary reshare.
			terms, err := fsm.ParseCeremonyRequest(c.Open)
			if err != nil {
				continue
			}
			retiresDKEK := terms.Retire != dkek.KCV{}
			belongs = (step == api.RekeyDeal && terms.Plan.IsRekey()) || (step == api.RekeyRetire && retiresDKEK)
		}
		if belongs {
			ids = append(ids, c.ID.String())
		}
	}
	return ids
}

// rekeyWarning adds a warning with the next step of an unfinished rekey. r may be nil.
func rekeyWarning(w *warnings, r *api.Rekey) {
	if r == nil || r.Step == api.RekeyDone {
		return
	}
	w.addf(api.TopicRekey, "the DKEK is being replaced, step %d of 5 (%s): %s", r.Number, r.Step, r.Todo)
}
