package operator

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/nodecode"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
)

// Replacement says which member is replaced, and how. See docs/repair/repair-node.md and docs/repair/stolen.md.
type Replacement struct {
	// Node is the whole name or ID of the member that leaves or has left.
	Node string
	// With is the node code of a prepared machine, or the name of a member that has joined and holds no share. Only
	// with Stolen may it be empty.
	With string
	// Stolen also replaces the DKEK. The next three fields belong to it.
	Stolen bool
	// Hosts rewrap the keys. Members with software devices stand in for those that are not named.
	Hosts api.RekeyHosts
	// Escrow lists the people who get files of the new DKEK. It is needed if people have files of the present one.
	Escrow []api.EscrowPerson
	// EscrowThreshold is how many of them can recover the DKEK. 0 is that of the present escrow, or else a majority.
	EscrowThreshold int
	// Retire asks for the second plan after a theft, which erases the shares of the former DKEK.
	Retire bool

	Reason string
	// Expires is how long the plan is valid. 0 is a day.
	Expires time.Duration
	// AcceptLoss removes the member even if it has the last working device that can hold a key. Stolen implies it.
	AcceptLoss bool
}

func (q Replacement) intention() string {
	if q.Retire {
		return "retire the DKEK that was stolen with " + q.Node
	}
	options := sha256.Sum256(fmt.Appendf(nil, "%q %q %q %d", q.With, q.Hosts, q.Escrow, q.EscrowThreshold))
	if q.Stolen {
		return fmt.Sprintf("replace the stolen node %s (options %.4x)", q.Node, options)
	}
	return fmt.Sprintf("replace node %s (options %.4x)", q.Node, options)
}

// replacer drafts the plan of a replacement. The status is one node's word, so all that follows from it is reviewed.
type replacer struct {
	Replacement
	planDraft
	op    *Operator
	st    api.Status
	old   api.Endpoint
	spare plandoc.Member // zero if there is none
}

// PlanReplacement returns the caller's earlier plan for the same replacement if that is done or can go on, and
// otherwise a new plan for what is left. It changes nothing but scratch devices. After a theft, call
// [Operator.RemoveStolen] first.
func (op *Operator) PlanReplacement(ctx context.Context, q Replacement) (*Plan, error) {
	if !q.Stolen && (q.With == "" || q.Retire || q.Hosts != api.RekeyHosts{} || len(q.Escrow)+q.EscrowThreshold > 0) {
		return nil, invalid("unless a node is stolen, its replacement needs With, and has no hosts, escrow or retire")
	}
	old, st, missing := op.findReplaced(ctx, q)
	if missing != nil && !errors.Is(missing, &api.Error{Code: api.CodeNotFound}) { // a plan may have removed it
		return nil, missing
	}
	for _, m := range st.Members {
		if !m.Reachable && m.ID != old.ID && missing == nil {
			op.warn("member %s does not answer either: bring it back, or replace it too", m.Name)
		}
	}
	earlier, err := op.findPlan(ctx, q.intention())
	r := &replacer{Replacement: q, op: op, st: st, old: old}
	r.st.DKEK.Rekey = cmp.Or(st.DKEK.Rekey, &api.Rekey{Step: api.RekeyDone})
	if err != nil || r.continues(earlier) {
		return earlier, err
	} else if missing != nil {
		return nil, missing
	}
	r.planDraft = planDraft{intention: q.intention(), reason: q.Reason, lifetime: q.Expires, earlier: earlier}
	if err := r.draft(ctx); err != nil {
		return nil, err
	}
	p, err := op.newPlan(ctx, r.planDraft)
	if err == nil && !q.Stolen && !q.AcceptLoss {
		if err := refuseLostKeys(p.after, old.Name); err != nil {
			return nil, err
		}
	}
	return p, err
}

// continues reports whether an earlier plan still stands for this request. A name can be used again, and a restore
// can undo a plan.
func (r *replacer) continues(p *Plan) bool {
	if p == nil || r.Retire && p.doc.KCV != r.st.DKEK.KCV {
		return false
	} else if p.State != api.PlanDone {
		return p.Refusal == nil && (p.acceptsLoss() == r.removal().AcceptLoss || !isMember(r.st, r.old.ID))
	}
	m, _ := p.member(r.old.ID)
	rekeyed := r.isRekeyed() || m.Stolen && p.doc.KCV != r.st.DKEK.KCV
	return p.doc.Incarnation == r.st.Cluster.Incarnation && !isMember(r.st, r.old.ID) &&
		(!r.Stolen || r.Retire || rekeyed)
}

// isRekeyed reports whether the DKEK in force is one that the old member cannot have seen.
func (r *replacer) isRekeyed() bool {
	d, replaced := lastDeviceOf(r.st, r.old.ID), r.st.DKEK.Rekey.ReplacedAt
	return !isMember(r.st, r.old.ID) && d.Node != "" && d.KCV != r.st.DKEK.KCV && replaced != nil &&
		d.Left.Before(*replaced)
}

func (r *replacer) draft(ctx context.Context) error {
	if !r.st.Restore.Possible {
		advice := "mend what nodectl cluster diagnose finds, and give the same command again"
		if way := r.st.DKEK.Recovery; way != nil && way.Way != api.ByShares {
			advice = way.Advice
		}
		return blocked(GuardObstacle, advice, errors.New("no device can be filled now: "+r.st.Restore.Why))
	}
	if err := r.draftMembers(ctx); err != nil {
		return err
	} else if r.spareAddsNoHolder() {
		return blocked(GuardObstacle, "give --with a new machine, or a member without a share; to go on with one "+
			"member less, use nodectl cluster remove, or --stolen without --with after a theft",
			fmt.Errorf("%s already holds a share, so it cannot take the place of %s", r.spare.Name, r.old.Name))
	}
	shares, err := r.newShares(ctx)
	if err != nil {
		return err
	} else if r.Retire {
		return r.draftRetire(shares)
	}
	add := func(when bool, s step) {
		if when {
			r.steps = append(r.steps, s)
		}
	}
	removes := r.old.Fingerprint != ""
	// A dead voter only raises the majority, and Restore.Possible says that the other shares are enough. A voter that
	// runs stays until the end, since the cluster would tolerate one failure less without it.
	runs := slices.ContainsFunc(r.st.Members, func(m api.Member) bool { return m.ID == r.old.ID && m.Reachable })
	first := !runs || r.Stolen || r.spare.Name == r.old.Name || r.spare.Address == r.old.Address
	add(removes && first, r.removal())
	add(r.spare.Joins && !isMember(r.st, r.spare.ID), &joinStep{Node: r.spare.ID})
	add(r.spare.Joins && deviceOf(r.st, r.spare.ID).KCV == "", &provisionStep{Node: r.spare.ID})
	add(!shares.inForce(r.st.DKEK), &reshareStep{shares})
	add(removes && !first, r.removal())
	if r.Stolen {
		err = r.draftRekey(ctx, shares)
	}
	add(r.steps != nil, &backupStep{})
	return err
}

func (r *replacer) removal() *removeStep {
	return &removeStep{Node: r.old.ID, AcceptLoss: r.AcceptLoss && !r.Stolen}
}

// spareAddsNoHolder reports whether the spare has a share that it did not get in place of the old member.
func (r *replacer) spareAddsNoHolder() bool {
	holds := func(id string) bool {
		return slices.ContainsFunc(r.st.DKEK.Holders, func(h api.ShareHolder) bool { return h.Node == id })
	}
	begun := r.earlier != nil && slices.Contains(endpointsOf(r.earlier.doc.Members), r.old)
	return holds(r.spare.ID) && !begun && (holds(r.old.ID) || isMember(r.st, r.old.ID))
}

// draftMembers lists the members with their devices, and finds the spare.
func (r *replacer) draftMembers(ctx context.Context) error {
	if !isMember(r.st, r.old.ID) {
		r.op.trust.Unpin(ctx, r.old)
	}
	if err := r.op.trust.Refresh(ctx); err != nil {
		return err
	}
	code, codeErr := nodecode.Parse(r.With)
	for _, pinned := range r.op.trust.Members() {
		if pinned.ID == r.old.ID {
			continue
		}
		d := deviceOf(r.st, pinned.ID)
		m := plandoc.Member{Endpoint: pinned, DeviceKind: d.Kind, DeviceSerial: d.Serial}
		// The review shows a spare as new even if it has joined, since the approvers may not have it pinned.
		m.Joins = !r.Retire && (m.Name == r.With || m.Fingerprint == code.Fingerprint.String())
		if r.members = append(r.members, m); m.Joins {
			r.spare = m
		}
	}
	if r.old.Fingerprint != "" && !r.Retire {
		r.members = append(r.members, plandoc.Member{Endpoint: r.old, Leaves: true, Stolen: r.Stolen})
	}
	switch {
	case r.With == "" || r.spare.ID != "" || r.Retire:
		return nil
	case codeErr != nil:
		return invalid("the new node is neither a member nor the code that nodectl node setup printed: %w", codeErr)
	case !slices.ContainsFunc(r.members, func(m plandoc.Member) bool { return !m.Leaves && r.knowsPlans(m.ID) }):
		return blocked(GuardObstacle, "upgrade a member, or let the new node join with a token (docs/tasks/members.md) "+
			"and give --with its name", errors.New("members of release 0.3.0 or older cannot admit a node by a plan"))
	}
	r.spare = joiningMember(code)
	r.members = append(r.members, r.spare)
	return r.op.checkPrepared(ctx, code)
}

// knowsPlans is false for a member that runs release 0.3.0 or an older one. Those read up to command version 10.
func (r *replacer) knowsPlans(id string) bool {
	return !slices.ContainsFunc(r.st.Members, func(m api.Member) bool { return m.ID == id && m.ReadsTo <= 10 })
}

// newShares returns the holders that stay and answer, and the spare. It never lowers the threshold.
func (r *replacer) newShares(ctx context.Context) (s shareTerms, _ error) {
	for _, m := range r.members {
		holds := func(h api.ShareHolder) bool { return h.Node == m.ID && (h.Reachable || r.Retire) }
		if m == r.spare || !m.Leaves && slices.ContainsFunc(r.st.DKEK.Holders, holds) {
			s.Holders = append(s.Holders, m.ID)
		}
	}
	policy, err := r.op.client.PolicyShow(r.op.traced(ctx))
	s.Threshold = max(r.st.DKEK.Threshold, fsm.Policy{Threshold: policy.Threshold}.LeastThreshold(len(s.Holders)))
	if err == nil && s.Threshold > len(s.Holders) {
		err = blocked(GuardObstacle, "bring the other holders back, or name a new machine with --with",
			fmt.Errorf("%d holders are needed, and only %d would remain", s.Threshold, len(s.Holders)))
	}
	return s, err
}

// draftRekey adds the steps that are left of the rekey after a theft.
func (r *replacer) draftRekey(ctx context.Context, shares shareTerms) error {
	now, rekey := r.st.DKEK.Rekey, rekeyTerms{Former: r.st.DKEK.KCV}
	switch {
	case r.isRekeyed():
		rekey.Former = now.FormerKCV
	case now.Step == api.RekeyDeal && len(now.Ceremonies) > 0:
		return blocked(GuardOrder, "end it (nodectl ceremony deny "+now.Ceremonies[0]+"), and give the same command again",
			errors.New("the first ceremony of another rekey is open"))
	case now.Step != api.RekeyDone:
		return blocked(GuardOrder, "make its share worthless now (nodectl dkek reshare), finish that rekey and "+
			"retire its former DKEK (docs/tasks/rekey.md), and give the same command again",
			fmt.Errorf("an earlier rekey has not ended, and %s may have its new DKEK", r.old.Name))
	default:
		r.steps = append(r.steps, &dealStep{rekey, shares})
	}
	if rekeyIsPast(r.st, rekey.Former, api.RekeyDrop) {
		return nil
	} else if !rekeyIsPast(r.st, rekey.Former, api.RekeyRewrap) {
		if err := r.draftRewrap(rekey, shares); err != nil {
			return err
		}
	}
	found, err := r.checkRekey(ctx)
	if err != nil {
		return err
	} else if err := r.draftEscrow(shares, found); err != nil {
		return err
	}
	for _, software := range []bool{true, false} {
		for _, m := range r.members {
			hasFormer := deviceOf(r.st, m.ID).KCV == rekey.Former || m == r.spare && !r.isRekeyed()
			if hasFormer && !m.Leaves && devicekind.Named(m.DeviceKind).Software == software {
				r.steps = append(r.steps, &refillStep{rekey, provisionStep{Node: m.ID}})
			}
		}
	}
	r.steps = append(r.steps, &dropStep{rekey})
	r.warnOfObstacles(shares, found)
	return nil
}

func (r *replacer) draftRewrap(rekey rekeyTerms, shares shareTerms) error {
	names, ids := []string{r.Hosts.Writer, r.Hosts.Checker}, make([]string, 2)
	for i, name := range names {
		found := slices.IndexFunc(r.members, func(m plandoc.Member) bool {
			standsIn := devicekind.Named(m.DeviceKind).Software && slices.Contains(shares.Holders, m.ID)
			return !m.Leaves && m.Name != names[1-i] && (m.Name == name || name == "" && standsIn)
		})
		if found < 0 {
			return hints.With("add --writer NODE --checker NODE, with two members that you trust with that",
				errors.New("two different members that stay must rewrap the keys, and their hosts see every key"))
		}
		names[i], ids[i] = r.members[found].Name, r.members[found].ID
	}
	r.steps = append(r.steps, &rewrapStep{rekey, ids[0], ids[1]})
	return nil
}

// draftEscrow takes no recipient from a node, which could name its own keys.
func (r *replacer) draftEscrow(shares shareTerms, found api.RekeyCheck) error {
	present := r.st.DKEK.Escrow
	switch {
	case present != nil && r.isRekeyed():
		return nil
	case len(r.Escrow) == 0 && present != nil:
		return needsEscrow(strings.Join(present.People, ", "))
	case len(r.Escrow) == 0:
		return refuseEscrowStop(found)
	}
	writer := slices.IndexFunc(shares.Holders, r.knowsPlans)
	if writer < 0 {
		return blocked(GuardEscrow, "upgrade a holder, or run nodectl dkek reshare and then follow docs/tasks/rekey.md",
			errors.New("holders of release 0.3.0 or older cannot hand out escrow files in a plan"))
	}
	threshold := cmp.Or(r.EscrowThreshold, cmp.Or(present, &api.Escrow{}).Threshold, len(r.Escrow)/2+1)
	r.steps = append(r.steps, &escrowStep{Threshold: threshold, People: r.Escrow, Writer: shares.Holders[writer]},
		&backupStep{}) // the first one that the new files open
	return nil
}

func needsEscrow(people string) error {
	return blocked(GuardEscrow, "add the files NAME.person of the people who get one, or --person NAME=RECIPIENT",
		fmt.Errorf("the new DKEK needs an escrow, since %s have files of the stolen one", people))
}

// refuseEscrowStop returns an error if a rekey would stop for files, which may also be exported or imported ones.
func refuseEscrowStop(found api.RekeyCheck) error {
	if slices.Contains(slices.Concat(found.Obstacles, found.Warnings), safety.EscrowStop) {
		return needsEscrow("people")
	}
	return nil
}

func (r *replacer) checkRekey(ctx context.Context) (api.RekeyCheck, error) {
	var hosts api.RekeyHosts // the nodes may not know the planned ones yet, and any two do for this check
	for _, m := range r.st.Members {
		if m.Reachable && m.ID != r.old.ID {
			hosts.Writer, hosts.Checker = m.ID, hosts.Writer
		}
	}
	return r.op.CheckRekey(ctx, Rekey{Hosts: hosts, WithoutEscrow: len(r.Escrow) > 0}) // the plan makes it
}

// warnOfObstacles only warns: the spare may remove an obstacle, and the steps before the rekey should not wait.
func (r *replacer) warnOfObstacles(shares shareTerms, found api.RekeyCheck) {
	for _, text := range slices.Concat(found.Obstacles, found.Warnings) {
		if shares.inForce(r.st.DKEK) || !slices.Contains(found.MissingShares, text) { // or the plan reshares first
			r.op.warn("this may stop the replacement of the DKEK: %s", text)
		}
	}
}

func (r *replacer) draftRetire(shares shareTerms) error {
	now := r.st.DKEK.Rekey
	if isMember(r.st, r.old.ID) || lastDeviceOf(r.st, r.old.ID).KCV == r.st.DKEK.KCV || now.FormerKCV == "" ||
		!rekeyIsPast(r.st, now.FormerKCV, api.RekeyDrop) {
		return blocked(GuardOrder, "see nodectl dkek status, and give the command without --retire first",
			fmt.Errorf("the DKEK that %s has is not replaced yet, or a rekey is under way", r.old.Name))
	} else if now.Step == api.RekeyRetire {
		r.steps = []step{&retireStep{rekeyTerms{now.FormerKCV}, shares}, &backupStep{}}
	}
	return nil
}
