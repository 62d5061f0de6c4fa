package draft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// A rekey replaces the DKEK in stages. The holders deal a new DKEK, two hosts rewrap every key under it, each device is
// provisioned again (Refill), and the keys wrapped under the former DKEK are dropped. A separate plan later retires
// the former DKEK, which erases its shares.
//
// Of the two hosts, the writer commits the rewrapped keys, and the checker recomputes them as a verification.

// draftRekey adds the remaining steps of a rekey, up to and including Drop. shares specifies the holders and the
// threshold of the new DKEK.
func (r *changer) draftRekey(ctx context.Context, shares plan.ShareTerms) error {
	progress, rekey := r.status.DKEK.Rekey, plan.RekeyTerms{Former: r.status.DKEK.KCV}
	deal := &plan.Deal{RekeyTerms: rekey, ShareTerms: shares, AcceptOutage: r.AcceptOutage}
	switch {
	case r.newDKEKDealt:
		rekey.Former = progress.FormerKCV // an earlier plan has dealt the new DKEK
	case progress.Step == api.RekeyDeal && len(progress.Ceremonies) > 0:
		// Another operator may have started the same rekey. Finish the draft, so that preferWaitingPlan can compare
		// the two plans. It returns this error if they differ.
		r.joinOnlyErr = session.NewBlocked(session.GuardOrder, hints.For(cause.RekeyRequested, progress.Ceremonies[0]),
			errors.New("another rekey has been requested, and its first ceremony is still open"))
		r.Steps = append(r.Steps, deal)
	case progress.Step != api.RekeyDone && !r.stolen: // another rekey's DKEK is dealt, but has yet to be proven
		return session.NewBlocked(session.GuardOrder, progress.Todo, errors.New("a previous rekey is unfinished"))
	case progress.Step != api.RekeyDone:
		// As above, but the plan removes a stolen member (r.leaving), which may have taken part in that rekey.
		return session.NewBlocked(session.GuardOrder, hints.For(cause.RekeyOfStolenNode),
			fmt.Errorf("a previous rekey is unfinished, and %s may have its new DKEK", r.leaving[0].Name))
	default:
		r.Steps = append(r.Steps, deal)
	}

	if wire.IsRekeyStepDone(r.status, rekey.Former, api.RekeyDrop) {
		return nil
	}
	var rewrap []plan.Terms
	if !wire.IsRekeyStepDone(r.status, rekey.Former, api.RekeyRewrap) {
		step, err := r.rewrapStep(rekey, shares)
		if err != nil {
			return err
		}
		rewrap = append(rewrap, step)
	}
	check, err := r.checkRekey(ctx)
	if err != nil {
		return err
	} else if err := r.checkOutages(check); err != nil {
		return err
	}
	escrow, err := r.escrowSteps(shares, check)
	if err != nil {
		return err
	}
	_, hasSoleMember := r.soleMember()
	if hasSoleMember {
		// The new DKEK exists only on that node until it has an escrow, so the escrow comes first.
		r.Steps = slices.Concat(r.Steps, escrow, rewrap)
	} else {
		r.Steps = slices.Concat(r.Steps, rewrap, escrow)
	}
	backupIndex, erasesDevice := len(r.Steps), false

	// Add a Refill step for each remaining member whose device has the former DKEK.
	for _, software := range []bool{true, false} { // software devices first
		for _, m := range r.Members {
			// A device that this plan provisions before the deal will have the former DKEK too.
			getsFormer := (m.Joins || r.provisions(m)) && !r.newDKEKDealt
			hasFormer := wire.MemberDevice(r.status, m.ID).KCV == rekey.Former || getsFormer
			if hasFormer && !m.Leaves && devicekind.Named(m.DeviceKind).Software == software {
				r.Steps = append(r.Steps, &plan.Refill{
					RekeyTerms: rekey, Provision: plan.Provision{Node: m.ID}, AcceptOutage: r.AcceptOutage,
				})
				erasesDevice = erasesDevice || !software
				if text := describe.RekeyErasureWarning(ctx, r.Client, wire.MemberDevice(r.status, m.ID)); text != "" {
					r.Warnf("%s", text)
				}
			}
		}
	}
	// A theft exempts the rekey as long as another device remains. See requiresVerifiedEscrow in package engine.
	if isExempt := plandoc.RecordsTheft(r.Members) && !hasSoleMember; erasesDevice && !isExempt {
		escrowErr := r.checkCallerInEscrow(ctx)
		r.joinOnlyErr = cmp.Or(r.joinOnlyErr, escrowErr)
	}
	// This is the first backup that can be used with the new escrow files. No device is erased without it.
	if escrow != nil || hasSoleMember || erasesDevice {
		r.Steps = slices.Insert(r.Steps, backupIndex, plan.Terms(&plan.Backup{}))
	}
	r.Steps = append(r.Steps, &plan.Drop{RekeyTerms: rekey})
	r.warnOfObstacles(shares, check)
	return nil
}

// checkCallerInEscrow returns an error if the new DKEK has or will have an escrow that does not include the caller.
func (r *changer) checkCallerInEscrow(ctx context.Context) error {
	var people []string
	if existing := r.status.DKEK.Escrow; existing != nil && r.newDKEKDealt {
		people = existing.People
	} else {
		for _, person := range r.Escrow {
			people = append(people, person.Name)
		}
	}
	if len(people) == 0 {
		return nil
	}
	_, own, err := r.Signer(ctx)
	if err != nil {
		return err
	}
	isCaller := func(o api.OperatorKey) bool { return fsm.FingerprintOf(o.Public).String() == own }
	caller := wire.FindFirst(r.Trust.File.Operators.Operators, isCaller)
	return verify.AuthorInEscrow(cmp.Or(caller.Name, own), people)
}

// soleMember returns the member that stays in the cluster, and false if there are several.
func (r *changer) soleMember() (plandoc.Member, bool) {
	staying := slices.DeleteFunc(slices.Clone(r.Members), func(m plandoc.Member) bool { return m.Leaves })
	if len(staying) != 1 {
		return plandoc.Member{}, false
	}
	return staying[0], true
}

// rewrapStep returns the Rewrap step, which needs two different members as its writer and checker, unless the cluster
// has only one. A role that the request does not specify defaults to the first of [changer.defaultHosts].
func (r *changer) rewrapStep(rekey plan.RekeyTerms, shares plan.ShareTerms) (*plan.Rewrap, error) {
	if m, ok := r.soleMember(); ok {
		if cmp.Or(r.Hosts.Writer, m.Name) != m.Name || r.Hosts.Checker != "" {
			return nil, session.Invalidf("the only member, %s, rewraps the keys itself: omit --writer and --checker",
				m.Name)
		}
		return &plan.Rewrap{RekeyTerms: rekey, Writer: m.ID}, nil
	}
	names, ids := []string{r.Hosts.Writer, r.Hosts.Checker}, make([]string, 2)
	defaults := r.defaultHosts(shares)
	for i, name := range names {
		candidates := r.Members
		if name == "" {
			candidates = defaults
		}
		found := slices.IndexFunc(candidates, func(m plandoc.Member) bool {
			hasOtherRole := m.Name == names[1-i]
			return !m.Leaves && !hasOtherRole && (name == "" || m.Name == name)
		})
		if found < 0 {
			return nil, hints.Wrap("choose two members that you trust, and pass --writer NODE --checker NODE",
				errors.New("a rekey requires two different remaining members to re-encrypt the keys, "+
					"and their hosts see every key"))
		}
		names[i], ids[i] = candidates[found].Name, candidates[found].ID
	}
	return &plan.Rewrap{RekeyTerms: rekey, Writer: ids[0], Checker: ids[1]}, nil
}

// defaultHosts returns the holders whose hosts see the keys in a rekey anyway: those with a software device, followed
// by those with "scratch: memory".
func (r *changer) defaultHosts(shares plan.ShareTerms) []plandoc.Member {
	var withSoftware, withMemory []plandoc.Member
	for _, m := range r.Members {
		usesMemory := slices.ContainsFunc(r.status.Members, func(row api.Member) bool {
			return row.ID == m.ID && row.MemberSettings != nil && row.MemberSettings.ScratchInMemory
		})
		switch {
		case !slices.Contains(shares.Holders, m.ID):
		case devicekind.Named(m.DeviceKind).Software:
			withSoftware = append(withSoftware, m)
		case usesMemory:
			withMemory = append(withMemory, m)
		}
	}
	return append(withSoftware, withMemory...)
}

// escrowSteps returns the escrow of the new DKEK, if that has none and the request lists people to hold one (r.Escrow).
// If it lists nobody although people hold files of the DKEK that is being replaced, escrowSteps returns an error.
//
// The people and their escrow keys are never copied from the existing escrow. A node reports that escrow, and could
// substitute its own keys.
func (r *changer) escrowSteps(shares plan.ShareTerms, check api.RekeyCheck) ([]plan.Terms, error) {
	current, which := r.status.DKEK.Escrow, "former" // which describes the replaced DKEK in error messages
	if r.stolen {
		which = "stolen"
	}
	switch {
	case current != nil && r.newDKEKDealt: // the new DKEK already has an escrow
		return nil, nil
	case len(r.Escrow) == 0 && current != nil:
		return nil, verify.EscrowRequiredError(strings.Join(current.People, ", "), which)
	case len(r.Escrow) == 0:
		return nil, verify.NoEscrowDue(check, which)
	}

	// The threshold defaults to that of the former escrow, and otherwise to a majority of the people. After the deal,
	// the former escrow appears only in DKEK.Files, which lists the escrows and exports, oldest first.
	oldThreshold := cmp.Or(current, &api.Escrow{}).Threshold
	for _, f := range slices.Backward(r.status.DKEK.Files) {
		if oldThreshold == 0 && !f.Unfinished {
			oldThreshold = f.Threshold
		}
	}
	if oldThreshold == 1 || len(r.Escrow) == 1 { // several people must choose a threshold of 1 each time
		oldThreshold = 0
	}
	threshold := cmp.Or(r.EscrowThreshold, oldThreshold, len(r.Escrow)/2+1)
	if threshold == 1 && len(r.Escrow) == 2 && r.status.CommandVersion < fsm.EitherEscrowSince {
		// The nodes would refuse the escrow only after the new DKEK has been dealt.
		return nil, cause.CommandVersionTooLow.Wrap(
			session.Invalidf("an escrow for 1 of 2 people requires command version %d", fsm.EitherEscrowSince))
	}
	// Any holder can write the escrow files. It need not be the writer of the rewrap.
	return []plan.Terms{&plan.Escrow{Threshold: threshold, People: r.Escrow, Writer: shares.Holders[0]}}, nil
}

// checkRekey runs the preflight check of a rekey. The planned hosts may not be members yet, so it specifies two
// arbitrary reachable members, which is sufficient for the check.
func (r *changer) checkRekey(ctx context.Context) (api.RekeyCheck, error) {
	var hosts api.RekeyHosts
	for _, m := range r.status.Members {
		if m.Reachable && !r.isLeaving(m.ID) {
			hosts.Writer, hosts.Checker = m.ID, hosts.Writer // keeps the last two
		}
	}
	q := r.ClusterChange
	q.Hosts = hosts
	return r.CheckRekey(ctx, q)
}

// CheckRekey returns what would block the rekey that q requests, in the cluster as it is now.
func (dr *Drafter) CheckRekey(ctx context.Context, q ClusterChange) (api.RekeyCheck, error) {
	return dr.Verbs.CheckRekey(ctx, verbs.Rekey{
		Hosts: q.Hosts, AcceptOutage: q.AcceptOutage, Terms: api.CeremonyTerms{NotLost: q.NotLost},
		EscrowFollows: len(q.Escrow) > 0,
	})
}

// checkOutages returns an error if the rekey would make keys temporarily unavailable and the deal is the plan's first
// step. The plan would stop immediately. If the request accepts outages, check has none.
// A plan with steps before the deal, or one that follows a theft, only gets a warning: see warnOfObstacles.
func (r *changer) checkOutages(check api.RekeyCheck) error {
	beginsRekey := !r.newDKEKDealt && r.joinOnlyErr == nil
	if len(check.Outages) == 0 || r.stolen || !beginsRekey {
		return nil
	}
	if _, dealsFirst := r.Steps[0].(*plan.Deal); !dealsFirst {
		return nil
	}
	return session.NewBlocked(session.GuardObstacle,
		"nothing was changed; add a node that can hold those keys with --add, "+
			"or run this command again with --accept-outage",
		errors.New("the rekey is blocked: "+strings.Join(check.Outages, "; ")))
}

// warnOfObstacles prints the problems in check, except for missing shares that the plan's reshare will replace. They
// are not errors, because a new node may resolve them, and the steps before the rekey should not be delayed.
func (r *changer) warnOfObstacles(shares plan.ShareTerms, check api.RekeyCheck) {
	reshares := r.forceReshare || !shares.MatchesSharing(r.status.DKEK)
	for _, text := range slices.Concat(check.Obstacles, check.Warnings) {
		if !reshares || !slices.Contains(check.MissingShares, text) {
			// If an outage does block the rekey, that step's hint has the complete command.
			r.Warnf("the rekey may be blocked: %s", strings.TrimSuffix(text, ": "+hints.For(cause.RefillOutage)))
		}
	}
}

// repeatsRetirement reports whether the request is to retire the former DKEK a second time, for a holder that missed
// the retirement. The caller requests that with a reason for which no previous plan has reshared.
func (r *changer) repeatsRetirement() bool {
	progress, p := r.status.DKEK.Rekey, r.Previous
	if progress.Step != api.RekeyDone || progress.FormerKCV == "" || r.Draft.Reason == "" {
		return false
	}
	if p == nil || p.Doc.Reason != r.Draft.Reason {
		return true
	}
	return plan.FindTerms[*plan.Retire](p.Steps) != nil && p.Doc.Epoch == r.status.DKEK.Epoch
}

// draftRetire drafts the steps that retire the former DKEK. There are none if no DKEK is left to retire.
func (r *changer) draftRetire(shares plan.ShareTerms) error {
	if progress := r.status.DKEK.Rekey; progress.Step == api.RekeyRetire || r.repeatsRetirement() {
		retire := &plan.Retire{
			RekeyTerms: plan.RekeyTerms{Former: progress.FormerKCV}, ShareTerms: shares, NoCompare: r.NoCompare,
		}
		r.Steps = []plan.Terms{retire, &plan.Backup{}}
	} else if progress.Step != api.RekeyDone {
		return session.NewBlocked(session.GuardOrder, hints.For(cause.RetireBeforeRekey),
			errors.New("cannot retire the former DKEK: the rekey is unfinished, and its next step is "+progress.Step))
	}
	return nil
}
