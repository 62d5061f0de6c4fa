package simulation_test

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator"
)

// clusterChange is the intention of nodectl cluster change.
type clusterChange struct {
	operator.ClusterChange
	people          escrowPeople
	author          string
	leaving, spares []*member
	joined          []*member       // the spares that have been members
	before          *fsm.View       // when the command was given last
	served          []storedVersion // what worked in a leaving device then, if the cluster is mixed
	former          string          // the DKEK that the rekey must replace; "" if an earlier rekey had not ended
}

func (c *clusterChange) String() string {
	return fmt.Sprintf("add %v and remove %v (threshold: %d, rekey: %v, people: %d, retire: %v)",
		c.spares, c.leaving, c.Threshold, c.Rekey, len(c.Escrow), c.Retire)
}

// changeCluster also asks to remove all members or a key's last devices, for any threshold, and for a rekey at any time.
func (w *world) changeCluster() {
	need(!w.hosted) // a host chooses its own servers
	w.settle()
	c := &clusterChange{people: w.newEscrowPeople()}
	for range w.rand.IntN(max(1, min(3, 6-len(w.members)))) {
		c.spares = append(c.spares, w.newSpare())
	}
	if w.oneIn(2) {
		c.leaving = some(w, w.members)
	}
	for _, m := range c.leaving {
		c.Remove = append(c.Remove, m.Name)
	}
	stay := append(those(w.members, c.stays), c.spares...)
	if w.oneIn(3) {
		c.Threshold = 1 + w.rand.IntN(len(stay)+1)
	}
	c.Add, c.Expires = make([]string, len(c.spares)), plandoc.MaxLifetime
	c.Rekey, c.Reason = w.oneIn(3) || len(c.spares)+len(c.leaving) == 0, fmt.Sprint("change ", w.rand.Uint32())
	if c.Rekey && w.cards && len(stay) > 1 {
		c.Hosts = api.RekeyHosts{Writer: stay[0].Name, Checker: stay[len(stay)-1].Name}
	}
	c.AcceptOutage = c.Rekey && w.cards && len(stay) == 1
	if c.Rekey && !w.oneIn(4) {
		c.Escrow = c.people.request.People
	}
	if d, rekey := w.rekey(); rekey.Step == api.RekeyDone {
		c.former = d.KCV
	}
	given := &command{intention: c, author: pick(w, w.cluster.Operators), folder: c.people.folder, keys: c.people.keys}
	c.author = given.author.Name
	if w.give(given) && c.Rekey && c.former != "" {
		c.ClusterChange, c.leaving, c.spares = operator.ClusterChange{Retire: true, Expires: c.Expires}, nil, nil
		w.give(given)
	}
}

func (c *clusterChange) stays(m *member) bool { return !slices.Contains(c.leaving, m) }

func (c *clusterChange) prepare(w *world) []*person {
	need(!slices.ContainsFunc(c.joined, func(m *member) bool { return !slices.Contains(w.members, m) }))
	need(w.ahead.Load() < int64(c.Expires-day)) // only the clocks of the nodes jump
	w.freeCards()
	c.before = w.newestView()
	c.served = those(liveVersions(c.before), func(v storedVersion) bool {
		return w.mixed && slices.ContainsFunc(w.members, func(m *member) bool { return !c.stays(m) && w.worksAt(m, v) })
	})
	w.fault("  members or devices will change")
	for i, m := range c.spares {
		if !slices.Contains(c.joined, m) {
			c.Add[i] = w.startSpare(m, c.before)
		}
	}
	return nil
}

func (c *clusterChange) restart(w *world, m *member) {
	if !c.stays(m) { // it would not start once it is removed
		return
	}
	if w.restart(m); slices.Contains(c.spares, m) {
		w.setUpSpare(m, c.before)
	}
}

func (c *clusterChange) plan(ctx context.Context, op *operator.Operator) (*operator.Plan, error) {
	return op.PlanClusterChange(ctx, c.ClusterChange)
}

// holders returns how many members the change should leave with a share.
func (c *clusterChange) holders(w *world) int {
	return len(those(w.members, func(m *member) bool {
		return c.stays(m) && holds(c.before, neededSharings(c.before)[0], m) || slices.Contains(c.spares, m)
	}))
}

func (c *clusterChange) refuses(w *world, err error) bool {
	now, shares, n := w.newestView(), neededSharings(c.before)[0], c.holders(w)
	spare, _ := w.spareShares(c.before, nil)
	_, rekeying := c.before.FormerSharing()
	former, _ := c.before.ProvenSharing()
	otherRekey := former.Plan.Former != nil && former.Plan.Former.KCV.String() != c.former
	isMember := func(m *member) bool { _, ok := m.rowIn(now); return ok }
	isHost := func(name string) bool { return name == c.Hosts.Writer || name == c.Hosts.Checker }
	losesDevices := func(v storedVersion) bool { // a blank spare will get what it can hold
		return !slices.ContainsFunc(w.eligible(v), func(m *member) bool {
			return c.stays(m) && (!isMember(m) || w.isKnownToWorkAt(m, v, c.before))
		})
	}
	keepsOneDevice := func(v storedVersion) bool { return len(those(w.eligible(v), c.stays)) == 1 }
	hasLastDevice := func(m *member) bool { return w.mayHaveLastDevice(m, c.before) }
	removesLastDevice := slices.ContainsFunc(c.served, losesDevices) || slices.ContainsFunc(c.leaving, hasLastDevice)
	for named, holds := range map[string]bool{
		"remove all current members|0 members would hold":          n == 0 || !slices.ContainsFunc(those(w.members, isMember), c.stays),
		"--threshold must be":                                      c.Threshold != 0 && (c.Threshold <= n/2 || c.Threshold > n),
		"the threshold is .* would remain":                         c.Threshold == 0 && (n == 1 || shares.Threshold > len(shares.Holders)/2+1),
		"cannot provision a device|no device could be provisioned": spare < 0,
		"rewrap the keys first":                                    c.before.RewrapDue() && c.leaving != nil,
		"no member is called":                                      len(those(c.leaving, isMember)) < len(c.leaving),
		"previous rekey is unfinished|is not retired yet":          c.Rekey && (rekeying || awaitsProof(c.before) || w.hasLostJournal()),
		"the rekey is unfinished|the backup .* does not exist":     c.Retire && (w.restored || otherRekey || awaitsProof(c.before)),
		"needs an escrow":                                          c.Rekey && c.Escrow == nil && len(w.dkekCopies) > 0,
		"is not in the new escrow":                                 c.Rekey && w.cards && (c.people.keys[c.author] == nil || rekeying),
		"new escrow file could not be verified":                    c.Rekey && w.cards && c.Escrow == nil && rekeying,
		"two different remaining members":                          n < 2 || w.cards && len(those(w.memberNames(), isHost)) < 2,
		"is recorded as lost":                                      c.Rekey && slices.ContainsFunc(w.withLostDevices(), c.stays),
		"last copy of quarantined keys":                            w.mayHaveQuarantine() && c.leaving != nil && !c.AcceptLoss,
		"has the last working device":                              removesLastDevice,
		"no other device could serve":                              w.mixed && slices.ContainsFunc(liveVersions(now), keepsOneDevice),
		"no (member has a )?scratch device":                        len(w.withoutScratch()) > 0,
	} {
		if holds && regexp.MustCompile(named).MatchString(err.Error()) {
			return true
		}
	}
	return false
}

func (c *clusterChange) observe(w *world, done bool) {
	view, holders := w.newestView(), c.holders(w)
	lost := those(c.served, func(v storedVersion) bool { return !slices.ContainsFunc(w.eligible(v), c.stays) })
	for _, m := range those(w.members, func(m *member) bool { _, stays := m.rowIn(view); return !stays }) {
		noSilentLoss.require(!c.stays(m) || slices.Contains(c.spares, m) && !slices.Contains(c.joined, m), "%v is removed", m)
		noSilentLoss.require(c.stays(m) || len(lost) == 0, "%v is removed with the last device for %v", m, lost)
		if w.forget(m); m.runs() {
			m.Crash()
		}
	}
	w.reconnect()
	c.joined = those(c.spares, func(m *member) bool { return slices.Contains(w.members, m) })
	for _, m := range c.joined {
		device, _ := m.Node.Device(w.ctx())
		m.blank = device.KCV == dkek.KCV{}
		w.faulty = w.faulty || m.blank
		plansEnd.require(!done || !m.blank, "%v lacks the DKEK", m)
	}
	w.insisting = true
	d, rekey := w.rekey()
	if d.Escrow != nil && d.Escrow.Ceremony != w.escrow {
		w.keepEscrow(c.people, w.ceremony(d.Escrow.Ceremony))
	}
	w.insisting = false
	w.keepBackupsIn(c.people.folder)
	spare, _ := w.spareShares(view, nil)
	noSilentLoss.require(spare >= 0 || w.recovered, "too few shares are left")
	if done && c.Retire {
		plansEnd.require(rekey.Step == api.RekeyDone, "the former DKEK is not retired")
	} else if done {
		c.requireResult(w, view, holders)
	}
}

func (c *clusterChange) requireResult(w *world, view *fsm.View, holders int) {
	shares := neededSharings(view)[0]
	good := w.goodHolders(view, shares)
	plansEnd.require(len(those(w.members, c.stays)) == len(w.members), "one of %v is still a member", c.leaving)
	plansEnd.require(len(good) == holders && len(shares.Holders) == holders, "%v have shares, want %d", good, holders)
	plansEnd.require(cmp.Or(c.Threshold, shares.Threshold) == shares.Threshold, "the threshold is %d", shares.Threshold)
	if c.Rekey && c.former != "" {
		for version, kcvs := range wrappings(view) {
			formerEnds.require(!slices.Contains(kcvs, c.former), "the former DKEK opens %v", version)
		}
	}
}
