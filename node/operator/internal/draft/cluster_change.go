package draft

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
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// A ClusterChange is a request to change the members, the shares or the DKEK. The fields are documented in package
// operator.
type ClusterChange struct {
	Add, Remove     []string           // Add holds the codes of new nodes, or the names of members
	Reshare         bool               // replace the shares even if nothing else changes
	Holders         []string           // the members that get a share; by default the current holders and Add
	Threshold       int                // zero selects the default of chooseThreshold
	DKEK            *DKEKSource        // files that replace the shares if too few remain
	Rekey           bool               // replace the DKEK
	Hosts           api.RekeyHosts     // the members that rewrap the keys in a rekey
	Escrow          []api.EscrowPerson // the people who receive escrow files of the new DKEK
	EscrowThreshold int
	AcceptOutage    bool // let the rekey erase the only device that serves a key
	Retire          bool // erase the shares of the former DKEK
	NoCompare       bool // retire without the backup from before the rekey

	Reason     string
	NotLost    []string
	Expires    time.Duration
	AcceptLoss bool // remove a member even if a key loses its last device
}

var errNoMemberRemains = session.Invalidf(
	"cannot remove all current members at once: keep one, and remove it with a second command")

func (q ClusterChange) validate() error {
	changes := q.changesShares() || q.changesMoreThanShares()
	switch {
	case changes == q.Retire: // exactly one of the two is required
		return session.Invalidf("specify --add, --remove, --reshare, --holder, --threshold, --escrow, --at or " +
			"--rekey. To retire the former DKEK, pass --retire alone")
	case !q.Rekey && (q.Hosts != api.RekeyHosts{} || len(q.Escrow) > 0 || q.EscrowThreshold != 0):
		return session.Invalidf("--writer, --checker and the options for a new escrow require --rekey")
	case slices.ContainsFunc(q.Remove, func(name string) bool { return fsm.ValidateName(name) != nil }):
		return session.Invalidf("--remove requires the name or ID of a member")
	}
	return q.validateWaivers()
}

// validateWaivers returns an error if q waives a safeguard of an action that it does not request.
func (q ClusterChange) validateWaivers() error {
	switch {
	case q.AcceptOutage && !q.Rekey:
		return session.Invalidf("--accept-outage requires a plan that replaces the DKEK")
	case q.NoCompare && !q.Retire:
		return session.Invalidf("--no-compare requires --retire")
	}
	return nil
}

func (q ClusterChange) changesShares() bool {
	return q.Reshare || len(q.Holders) > 0 || q.Threshold != 0
}

// changesMoreThanShares reports whether q may add or remove a member, or provision a device.
func (q ClusterChange) changesMoreThanShares() bool {
	return len(q.Add)+len(q.Remove) > 0 || q.DKEK != nil || q.Rekey
}

// intention returns the string that identifies q's plan, so that a repeated request can find it.
func (q ClusterChange) intention() string {
	if q.Retire {
		return "retire the former DKEK"
	}
	options := fmt.Appendf(nil, "%q %q %d %v %t %s %s %d", slices.Sorted(slices.Values(q.Add)),
		slices.Sorted(slices.Values(q.Remove)), q.Threshold, q.DKEK, q.Rekey,
		formatHosts(q.Hosts), formatPeople(q.Escrow), q.EscrowThreshold)
	if q.Reshare || len(q.Holders) > 0 { // any other request must still find the plan that an earlier release began
		options = fmt.Appendf(options, " %t %q", q.Reshare, slices.Sorted(slices.Values(q.Holders)))
	}
	return fmt.Sprintf("change the cluster (options %.8x)", sha256.Sum256(options))
}

// PlanClusterChange returns a plan that carries out q. This is the caller's previous plan for the same request if that
// can be resumed, or if it is done and nothing is left to change. Otherwise it is a new plan for the remaining work.
// If another operator is already running an equivalent plan, that plan is preferred.
func (dr *Drafter) PlanClusterChange(ctx context.Context, q ClusterChange) (*engine.ReviewedPlan, error) {
	return dr.planClusterChange(ctx, q, pendingSteps{})
}

// pendingSteps are the steps that an ended restore has left undone, and that a [ClusterChange] cannot request.
type pendingSteps struct {
	firstEscrow *plan.Escrow // added unless the cluster has an escrow
	backup      bool         // write a backup even if nothing else remains to be done
}

// planClusterChange is like [Drafter.PlanClusterChange], but adds the pending steps.
func (dr *Drafter) planClusterChange(
	ctx context.Context, q ClusterChange, pending pendingSteps,
) (*engine.ReviewedPlan, error) {
	if err := q.validate(); err != nil {
		return nil, err
	} else if dr.Trust.File == nil {
		return nil, session.Invalidf("changing the cluster requires a cluster file: " +
			"specify it with --cluster or NODECTL_CLUSTER")
	}
	q.Escrow = sortedPeople(q.Escrow)
	st, _, err := dr.Verbs.StatusFromOtherMember(ctx, api.Endpoint{}) // no member is excluded
	if err != nil {
		return nil, err
	}
	if q.DKEK, err = dr.pickChangeEscrow(ctx, q.DKEK, st.DKEK); err != nil {
		return nil, err
	}

	previous, err := dr.FindPlan(ctx, q.intention())
	if err != nil {
		return nil, err
	}
	if pending.backup && previous != nil && previous.Doc.Incarnation < dr.Trust.Incarnation() {
		previous = nil // it finished an earlier restore, so its backup is not of this one
	}
	// A changer embeds the request (r.Add, r.Rekey and so on) and the draft that it fills in (r.Members and r.Steps).
	// r.Previous is the caller's last plan for the same request, or nil.
	r := dr.newChanger(q, q.intention(), st, previous)
	r.firstEscrow = pending.firstEscrow
	if err := r.resolveLeaving(ctx); err != nil {
		return nil, err
	} else if r.canResume() {
		return r.preferWaitingPlan(ctx, previous)
	} else if err := r.draftChange(ctx); err != nil {
		return nil, err
	} else if r.Steps == nil && r.previousDone() {
		return previous, nil
	}
	isBackupDue := previous != nil || pending.backup // an earlier plan stopped before its backup
	r.addStepIf(r.Steps == nil && isBackupDue, &plan.Backup{})

	p, err := r.NewPlan(ctx, r.Draft)
	if err != nil {
		return p, err
	} else if err := r.checkNoKeyLost(p); err != nil {
		if classes := p.After.LostClasses(); classes != nil {
			err = fmt.Errorf("%w: %s", err, r.describeLostVersions(ctx, classes))
		}
		return nil, err
	}
	return r.preferWaitingPlan(ctx, p)
}

// describeLostVersions lists, for an error message, the key versions of the given classes that no remaining member
// holds. A class is a key type with a wrapping format. The list is truncated if it grows too long, or if the search
// fails or times out.
func (r *changer) describeLostVersions(ctx context.Context, classes []api.KeyClass) string {
	const maxNames, searchTimeout = 20, 30 * time.Second
	ctx, cancel := context.WithTimeout(ctx, searchTimeout)
	defer cancel()
	var names []string
	for key, err := range r.Client.Keys(ctx, api.KeyListQuery{Limit: api.MaxPage}) {
		if err != nil || len(names) >= maxNames {
			names = append(names, "... ("+hints.For(cause.LostVersionsOmitted)+")")
			break
		}
		for _, v := range key.Versions {
			inClass := func(c api.KeyClass) bool { return c.Type == key.Type && c.BlobKind == v.BlobKind }
			retains := func(m api.Member) bool { return !r.isLeaving(m.ID) && slices.Contains(v.HeldBy, m.Name) }
			// Homes names the members whose devices could load the version. It is empty for a destroyed version.
			if len(v.Homes) > 0 && slices.ContainsFunc(classes, inClass) &&
				!slices.ContainsFunc(r.status.Members, retains) {
				names = append(names, fmt.Sprintf("%s@%d", key.Name, v.Number))
			}
		}
	}
	return api.OneLine(strings.Join(names, ", "))
}

func (r *changer) previousDone() bool { return r.Previous != nil && r.Previous.State == api.PlanDone }

// resolveLeaving sets r.leaving to the current or former members that r.Remove names.
func (r *changer) resolveLeaving(ctx context.Context) error {
	for _, name := range r.Remove {
		if all := r.status.Members; len(all) == 1 && (all[0].Name == name || all[0].ID == name) {
			return errNoMemberRemains // findReplaced would have no other member to query
		}
		// findReplaced resolves the name to a current or former member. It ignores the new nodes in r.Add, which may
		// reuse that name.
		old, _, err := r.findReplaced(ctx, Replacement{Node: name}, r.Add...)
		switch gone := !wire.IsMember(r.status, old.ID); {
		case errors.Is(err, &api.Error{Code: api.CodeNotFound}) && r.Previous != nil:
			continue // the previous plan accepted the name, so it is not a typo
		case err != nil:
			return err
		case r.isLeaving(old.ID):
			return session.Invalidf("member %s is specified twice", old.Name)
		case gone && clusterfile.ContainsMember(r.Trust.Members(), old):
			// The member has left, but is still in the caller's cluster file. draftMembers drops it from there even if
			// the draft then fails, so save its key in the local journal of removed members first.
			r.RecordRemovedMember(ctx, plandoc.Member{Endpoint: old})
		case gone && r.previousDone():
			continue // the previous plan has completed this removal
		}
		r.leaving = append(r.leaving, old)
	}
	return nil
}

// draftChange validates the request against the cluster status, and fills in the draft's members and steps.
func (r *changer) draftChange(ctx context.Context) error {
	if err := r.checkRemainingMembers(); err != nil {
		return err
	} else if err := r.draftMembers(ctx); err != nil {
		return err
	}
	shares, policy, err := r.newShareTerms(ctx)
	if err != nil {
		return err
	} else if err := r.chooseSource(shares); err != nil {
		return err
	} else if shares.Threshold, err = r.chooseThreshold(shares, policy); err != nil {
		return err
	} else if r.Retire {
		return r.draftRetire(shares)
	} else if err := r.checkEarlyRemovals(); err != nil {
		return err
	} else if err := r.chooseRekey(); err != nil {
		return err
	} else if err := r.checkLostDevices(); err != nil {
		return err
	}
	return r.draftSteps(ctx, shares)
}

// checkRemainingMembers returns an error if no member would remain, or if a member that should get a share is
// unreachable. newShareTerms omits unreachable holders, so this check protects the share of a holder that is only
// temporarily down.
func (r *changer) checkRemainingMembers() error {
	staying := slices.DeleteFunc(slices.Clone(r.status.Members), func(m api.Member) bool { return r.isLeaving(m.ID) })
	if len(staying) == 0 {
		return errNoMemberRemains
	}
	for _, m := range staying {
		getsShare := r.isHolder(m.ID)
		if len(r.Holders) > 0 {
			getsShare = slices.Contains(r.Holders, m.Name) || slices.Contains(r.Holders, m.ID)
		}
		if !m.Reachable && (getsShare || slices.Contains(r.Add, m.Name)) {
			return session.NewBlocked(session.GuardObstacle,
				"bring the member back online, name only other members with --holder, "+
					"or remove it with --remove "+m.Name,
				fmt.Errorf("member %s does not respond, so it cannot receive a DKEK share", m.Name))
		}
	}
	return nil
}

// chooseSource sets r.source if too few shares are available, so that the DKEK must be imported from files. It also
// sets r.forceReshare if the request is for a reshare, or a holder reports that its current share is damaged.
func (r *changer) chooseSource(shares plan.ShareTerms) (err error) {
	d, rekey := r.status.DKEK, r.status.DKEK.Rekey
	r.forceReshare = r.Reshare || slices.ContainsFunc(d.Holders, func(h api.ShareHolder) bool {
		return h.Share != nil && h.Share.Epoch == d.Epoch && !h.Share.OK
	})
	// Until a rekey has finished rewrapping, any existing keys depend on the former DKEK. formerLost means that too
	// few shares of that DKEK remain, which a reshare of the current DKEK cannot repair.
	formerLost := rekey.Step == api.RekeyRewrap && rekey.NotRewrapped+rekey.FormerBlobs > 0 &&
		len(rekey.FormerHolders) < rekey.FormerThreshold
	// Restore.Holders names the holders that could release their shares now.
	enoughShares := len(r.status.Restore.Holders) >= d.Threshold
	onlyReshares := d.KCV != "" && r.changesShares() && !r.changesMoreThanShares()
	needsNewCluster := d.Recovery != nil && d.Recovery.Way == api.ByRebuild
	switch {
	case r.status.Restore.Possible: // the holders' shares can provision a device
		if r.DKEK != nil && r.Previous == nil {
			r.Notef("enough nodes still have their DKEK shares, so no escrow or share files are needed")
		}
		return nil
	case onlyReshares && enoughShares && r.status.Quorum:
		return nil // unlike a provision, a reshare does not need the shares of the former DKEK
	case r.DKEK == nil, enoughShares, formerLost, needsNewCluster:
		return r.cannotProvisionErr() // no files were specified, or they would not help
	}

	holders := slices.DeleteFunc(slices.Clone(r.Members), func(m plandoc.Member) bool {
		return !slices.Contains(shares.Holders, m.ID)
	})
	if r.source, err = r.DKEK.resolve(holders, r.Trust.File.Operators.Operators, d.KCV); err != nil {
		return err
	} else if r.source.KCV != d.KCV {
		return session.NewBlocked(session.GuardEscrow, hints.For(cause.FilesOfOtherDKEK),
			fmt.Errorf("the files are for the DKEK %s, but the cluster uses %s", r.source.KCV, d.KCV))
	}
	return nil
}

// chooseThreshold returns the threshold of the new sharing. The first of these rules that applies decides:
//
//   - A requested threshold is used, and must lie between the policy's minimum and the number of holders.
//   - If fewer holders remain, and a raised threshold leaves none to spare, an error tells the operator to choose one.
//     So it does for a single holder, who would have the whole DKEK.
//   - Otherwise the result is [safety.DefaultThreshold].
func (r *changer) chooseThreshold(shares plan.ShareTerms, policy fsm.Policy) (int, error) {
	d, n := r.status.DKEK, len(shares.Holders)
	least, byDefault := policy.LeastThreshold(n), safety.DefaultThreshold(policy, d.Threshold, len(d.Holders), n)
	isRaised := d.Threshold > policy.LeastThreshold(len(d.Holders))
	switch {
	case n == 0 || n > fsm.MaxVoters:
		return 0, session.Invalidf("%d members would hold a DKEK share, but the number must be from 1 to %d",
			n, fsm.MaxVoters)
	case r.Threshold != 0 && (r.Threshold < least || r.Threshold > n):
		return 0, session.Invalidf("for %s, --threshold must be from %d to %d", words.Count(n, "holder"), least, n)
	case r.Threshold != 0:
		return r.Threshold, nil
	case n < len(d.Holders) && (n == 1 || (isRaised && byDefault >= n)):
		return 0, session.NewBlocked(session.GuardObstacle,
			fmt.Sprintf("add a node, or choose a --threshold from %d to %d", least, n),
			fmt.Errorf("the threshold is %d DKEK shares, but only %s would remain, with none to spare",
				d.Threshold, words.Count(n, "holder")))
	}
	return byDefault, nil
}

// checkEarlyRemovals returns an error if too few shares would remain after the removals that precede the reshare, as
// when a new node needs a holder's name. The nodes would reject such a removal, and the plan would stop.
func (r *changer) checkEarlyRemovals() error {
	available := slices.Clone(r.status.Restore.Holders)
	for _, old := range r.leaving {
		if !wire.IsMember(r.status, old.ID) || !r.isHolder(old.ID) || !r.isRemovedEarly(old) {
			continue
		}
		available = slices.DeleteFunc(available, func(name string) bool { return name == old.Name })
		if len(available) < r.status.DKEK.Threshold {
			return session.NewBlocked(session.GuardOrder, "set up the new nodes with new names and addresses",
				fmt.Errorf("member %s would have to be removed before new DKEK shares are distributed, "+
					"and too few shares would remain", old.Name))
		}
	}
	return nil
}

// chooseRekey decides whether the request starts a new rekey or refers to the most recent one, in which case it sets
// r.newDKEKDealt. It returns an error if a new rekey is needed before the most recent one is finished and retired.
//
// A rekey deals a new DKEK, rewraps the keys, provisions the devices again, and drops the keys that are wrapped under
// the former DKEK. Its plan ends there. The rekey is done once a second plan has retired the former DKEK.
func (r *changer) chooseRekey() error {
	d, rekey, previous := r.status.DKEK, r.status.DKEK.Rekey, r.Previous
	if !r.Rekey || rekey.ReplacedAt == nil {
		return nil
	}
	// The rekey is attributed to the caller's previous plan if that plan was drafted under either of its DKEKs.
	ownRekey := previous != nil && (previous.Doc.KCV == rekey.FormerKCV || previous.Doc.KCV == d.KCV)
	dropDone, suffices := wire.IsRekeyStepDone(r.status, rekey.FormerKCV, api.RekeyDrop), r.currentDKEKSuffices()
	when := words.Time(*rekey.ReplacedAt)
	// If the previous plan only finished an interrupted rekey, it advised repeating the request after the retirement.
	// Such a plan therefore satisfies the request only until the former DKEK is retired.
	awaitsRetirement := rekey.Step != api.RekeyDone
	onlyFinished := ownRekey && plan.FindTerms[*plan.Deal](previous.Steps) == nil && !r.removesMember() &&
		awaitsRetirement
	alreadyDone := (suffices || onlyFinished) && dropDone && ownRekey && r.previousDone()
	interrupted := !dropDone || (ownRekey && !r.previousDone())
	switch {
	case alreadyDone && previous.Doc.Reason == r.Draft.Reason && time.Now().Before(previous.Doc.Deadline):
		// The caller's plan has completed this rekey. Until that plan expires, an identical command counts as a retry.
		r.Notef("the DKEK was already replaced at %s; to replace it again, pass a different --reason", when)
	case rekey.Step == api.RekeyDone:
		return nil // start a new rekey
	case suffices && interrupted:
		// The most recent rekey stopped halfway, and its new DKEK meets this request, so it only has to be finished.
		r.Warnf("this plan does not generate a new DKEK: it finishes the interrupted rekey of %s", when)
	case !dropDone && r.onlyFinishesRekey():
		r.Warnf("this plan does not generate a new DKEK: it finishes the interrupted rekey of %s. "+
			"If the wrong people or a lost device may have its DKEK, retire the former one and rekey again", when)
	case dropDone:
		return session.NewBlocked(session.GuardOrder, hints.For(cause.RekeyNotRetired),
			fmt.Errorf("the DKEK %s, which was replaced at %s, is not retired yet", rekey.FormerKCV, when))
	default:
		return session.NewBlocked(session.GuardOrder, hints.For(cause.RekeyUntrusted),
			errors.New("a previous rekey is unfinished, and other people or devices may have its new DKEK"))
	}
	r.newDKEKDealt = true
	return nil
}

// onlyFinishesRekey reports whether the request requires nothing that an unfinished rekey could fail to deliver: it
// removes no member or operator, and names no people other than for the first escrow of the new DKEK. Such a request
// must be able to finish any rekey, because no other can begin until then.
func (r *changer) onlyFinishesRekey() bool {
	return !r.removesMember() && !r.removesOperator && (len(r.Escrow) == 0 || r.status.DKEK.Rekey.EscrowDue)
}

// currentDKEKSuffices reports whether everyone who is known to have the current DKEK would also receive a new one. This
// requires that no member is being removed, no lost device has the DKEK, and its files match the requested escrow.
func (r *changer) currentDKEKSuffices() bool {
	d := r.status.DKEK
	files := d.Files
	if files == nil && d.Escrow != nil { // the list may be missing an escrow that was stored before release 0.5.0
		files = []api.DKEKFiles{{KCV: d.KCV, People: d.Escrow.People, Threshold: d.Escrow.Threshold}}
	}
	// differs reports whether f, the files of one escrow or export, hold the current DKEK for other people or with
	// another threshold than requested. A person's public key (recipient) is compared only if f records it, and the
	// threshold only if the request specifies one.
	differs := func(f api.DKEKFiles) bool {
		isMissing := func(p api.EscrowPerson) bool {
			return !slices.Contains(f.People, p.Name) || cmp.Or(f.Recipients[p.Name], p.Recipient) != p.Recipient
		}
		return f.KCV == d.KCV && (len(f.People) != len(r.Escrow) || slices.ContainsFunc(r.Escrow, isMissing) ||
			cmp.Or(r.EscrowThreshold, f.Threshold) != f.Threshold)
	}
	return !r.removesMember() && !slices.ContainsFunc(files, differs) &&
		!slices.ContainsFunc(d.FormerDevices, func(f api.FormerDevice) bool { return f.KCV == d.KCV && f.Lost != "" })
}
