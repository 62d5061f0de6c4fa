package simulation_test

import (
	"context"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator"
)

// replacement is the intention of nodectl node replace.
type replacement struct {
	operator.Replacement
	people     escrowPeople
	old, spare *member // spare may be nil
	oldID      string
	oldRuns    bool // the old machine is not dead, or the thief leaves it on the network
	joined     bool // the spare has been a member
	theft      *theft
	author     *person         // set if the old member is stolen
	namesake   string          // the result of stolenNamesake before the command last ran
	before     *fsm.View       // when the command was given last
	served     []storedVersion // what worked in the old device then, if it runs and the cluster is mixed
	complete   fsm.SharingRef  // a sharing without the old member that had all its shares when the command ended before
}

func (r *replacement) String() string {
	return fmt.Sprintf("replace %v (stolen: %v, running: %v, retire: %v, loss accepted: %v) by %v",
		r.old, r.Stolen, r.oldRuns, r.Retire, r.AcceptLoss, r.spare)
}

func (w *world) newReplacement(old *member, runs bool) *replacement {
	r := &replacement{people: w.newEscrowPeople(), old: old, oldID: old.ID().String(), oldRuns: runs}
	r.Node, r.Expires = old.Name, plandoc.MaxLifetime
	return r
}

// newSpare returns a machine that is no member yet.
func (w *world) newSpare() *member {
	w.cluster.NewMember()
	spare := w.members[len(w.members)-1]
	w.members = w.members[:len(w.members)-1]
	return spare
}

// replaceNode replaces any member, also one that the majority, the threshold or a rekey needs.
func (w *world) replaceNode(stolen bool) {
	need(!w.hosted) // a host chooses its own servers
	w.settle()
	r := w.newReplacement(pick(w, w.members), w.oneIn(3))
	r.Stolen = stolen
	stay := those(w.members, func(m *member) bool { return m != r.old })
	if !stolen || !w.oneIn(4) {
		r.spare = w.newSpare()
		stay = append(stay, r.spare)
	}
	if stolen && w.cards && len(stay) > 1 {
		r.Hosts = api.RekeyHosts{Writer: stay[0].Name, Checker: stay[len(stay)-1].Name}
	}
	r.AcceptOutage = stolen && w.cards && len(stay) == 1
	if stolen && !w.oneIn(4) {
		r.Escrow = r.people.request.People
	}
	c := &command{intention: r, author: pick(w, w.cluster.Operators), folder: r.people.folder, keys: r.people.keys}
	r.author = c.author
	if w.give(c) && stolen {
		r.Retire = true
		w.give(c)
	}
}

func (r *replacement) prepare(w *world) []*person {
	need(!r.joined || slices.Contains(w.members, r.spare))
	need(w.ahead.Load() < int64(r.Expires-day)) // only the clocks of the nodes jump
	w.freeCards()
	r.before, r.namesake = w.newestView(), r.stolenNamesake(w)
	if slices.Contains(w.members, r.old) {
		w.fault("  %v is lost", r.old)
		if r.Stolen {
			w.steal(r.old)
			r.theft = w.thefts[len(w.thefts)-1]
		}
		if !r.oldRuns && len(w.members) > 1 {
			r.old.Crash()
			time.Sleep(10 * time.Second)
		}
	}
	r.served = those(liveVersions(r.before), func(v storedVersion) bool { return w.mixed && w.worksAt(r.old, v) })
	if r.spare != nil && !r.joined {
		r.With = w.startSpare(r.spare, r.before)
	}
	return nil
}

// stolenNamesake returns the ID of a member that makes the old member's name ambiguous, or "" if there is none.
//
// The simulation reuses names only in a new cluster, whose status lists the devices of the original's members. The
// theft may refer to such a device, so the command must not remove the current member.
func (r *replacement) stolenNamesake(w *world) string {
	if !r.Stolen || r.Retire || !slices.Contains(w.members, r.old) {
		return ""
	}
	var last api.FormerDevice
	for _, d := range apiform.FormerDevices(w.newestView()) {
		if d.Name == r.old.Name && d.Node != r.oldID && d.Index > last.Index {
			last = d
		}
	}
	return last.Node
}

// hintNamesBothMembers reports whether the old member has a stolen namesake, and the hint of err offers both IDs.
func (r *replacement) hintNamesBothMembers(err error) bool {
	return r.namesake != "" && strings.Contains(operator.Hint(err),
		fmt.Sprintf("%s for the former member, or %s to remove the current one", r.namesake, r.oldID))
}

func (r *replacement) restart(w *world, m *member) {
	if m == r.old { // it would not start once it is removed
		return
	}
	if w.restart(m); m == r.spare {
		w.setUpSpare(m, r.before)
	}
}

// startSpare returns the code of the node.
func (w *world) startSpare(spare *member, view *fsm.View) string {
	w.members = append(w.members, spare)
	spare.Start()
	w.setUpSpare(spare, view)
	device, err := spare.Node.Device(w.ctx())
	must(err)
	return nodecode.Code{
		Name: spare.Name, ID: spare.ID(), Fingerprint: spare.Fingerprint(), Address: spare.Addr(),
		DeviceKind: device.Info.Kind, DeviceSerial: device.Info.Serial,
	}.String()
}

// setUpSpare does the last part of nodectl node setup, which a member refuses.
func (w *world) setUpSpare(spare *member, view *fsm.View) {
	spare.Node.Device(w.ctx())
	q := api.SetupPrepareRequest{Approvals: neededOperators}
	if view != nil { // otherwise it is for a new cluster
		cluster, _ := view.Cluster()
		q.Cluster = cluster.ID.String()
	}
	for _, p := range w.cluster.Operators {
		q.Operators = append(q.Operators, api.OperatorKey{Name: p.Name, Public: p.Public().Public})
	}
	socket := w.cluster.Socket(spare.Member)
	defer socket.Close()
	socket.SetupPrepare(w.ctx(), q)
}

func (r *replacement) plan(ctx context.Context, op *operator.Operator) (*operator.Plan, error) {
	if r.Stolen && !r.Retire {
		if err := op.RemoveStolen(ctx, r.Replacement); err != nil {
			return nil, err
		}
	}
	return op.PlanReplacement(ctx, r.Replacement)
}

func (r *replacement) refuses(w *world, err error) bool {
	spare, _ := w.spareShares(r.before, r.old)
	former, rekeying := r.before.FormerSharing()
	laterRekey := rekeying && r.theft != nil && former.KCV.String() != r.theft.kcv
	_, wasMember := r.old.rowIn(r.before)
	unrecorded := !wasMember && w.restored
	now := w.newestView()
	spareLooksLikeHolder := r.spare != nil && w.hasLostJournal() && holds(now, neededSharings(now)[0], r.spare)
	isHost := func(name string) bool { return name == r.Hosts.Writer || name == r.Hosts.Checker }
	remaining := those(w.members, func(m *member) bool { return m != r.old })
	worksOnlyAtOld := func(v storedVersion) bool { // a blank spare will get what it can hold
		return !slices.ContainsFunc(w.eligible(v), func(m *member) bool {
			_, joined := m.rowIn(now)
			return m != r.old && (!joined || w.isKnownToWorkAt(m, v, r.before))
		})
	}
	hasLastDevice := slices.ContainsFunc(r.served, worksOnlyAtOld) || w.mayHaveLastDevice(r.old, r.before)
	for named, holds := range map[string]bool{
		"the cluster has no quorum, so nothing was changed":                    r.before.Count(fsm.TableMembers) <= 2,
		"cannot provision a device|no device could be provisioned|must hold a": spare < 0,
		"the former DKEK could not be reconstructed":                           spare < 0,
		"no member is called":                          unrecorded,
		"both a former and a current member":           r.hintNamesBothMembers(err),
		"is not replaced yet":                          r.Retire && (w.restored || laterRekey),
		"a previous rekey is unfinished":               rekeying || awaitsProof(r.before),
		"needs an escrow":                              r.Escrow == nil && len(w.dkekCopies) > 0,
		"is not in the new escrow":                     r.Stolen && w.cards && (len(remaining) < 2 || w.hasLostJournal()),
		"two different remaining members":              len(remaining) < 2 || w.cards && len(those(w.memberNames(), isHost)) < 2,
		"already holds a share":                        spareLooksLikeHolder,
		"is recorded as lost":                          r.Stolen && len(w.withLostDevices()) > 0,
		"last copy of quarantined keys":                w.mayHaveQuarantine() && !r.Stolen && !r.AcceptLoss,
		"has the last working device":                  !r.Stolen && !r.AcceptLoss && hasLastDevice,
		"last working device .* rewrap the keys first": !r.Stolen && !r.AcceptLoss && r.before.RewrapDue(),
		"no other device could serve":                  w.hasSingleDevice(r.old) || w.hasSingleDevice(nil),
		"no (member has a )?scratch device":            len(w.withoutScratch()) > 0,
	} {
		if holds && regexp.MustCompile(named).MatchString(err.Error()) {
			return true
		}
	}
	return false
}

// forbiddenLosses returns the versions for whose sake the old member must stay.
func (r *replacement) forbiddenLosses(w *world) []storedVersion {
	return those(r.served, func(v storedVersion) bool {
		return !r.Stolen && !r.AcceptLoss && !slices.ContainsFunc(w.eligible(v), func(m *member) bool { return m != r.old })
	})
}

// observe leaves an old machine that is still a member to the next repair, which starts it again.
func (r *replacement) observe(w *world, done bool) {
	view, lost := w.newestView(), r.forbiddenLosses(w)
	for _, m := range those(w.members, func(m *member) bool { _, stays := m.rowIn(view); return !stays }) {
		noSilentLoss.require(m == r.old || m == r.spare && !r.joined, "%v is removed", m)
		noSilentLoss.require(m != r.old || len(lost) == 0, "%v is removed with the last device for %v", m, lost)
		noSilentLoss.require(m != r.old || r.namesake == "", "%v is removed although its name is ambiguous", m)
		if w.forget(m); m.runs() {
			m.Crash()
		}
	}
	w.reconnect()
	if r.joined = slices.Contains(w.members, r.spare); r.joined {
		device, _ := r.spare.Node.Device(w.ctx())
		r.spare.blank = device.KCV == dkek.KCV{}
		w.faulty = w.faulty || r.spare.blank
	}
	w.insisting = true
	d, rekey := w.rekey()
	if r.theft != nil && formerDevice(d, r.theft.serial).Lost != "" {
		r.theft.reported = true
	}
	if d.Escrow != nil && d.Escrow.Ceremony != w.escrow {
		w.keepEscrow(r.people, w.ceremony(d.Escrow.Ceremony))
	}
	w.insisting = false
	w.keepBackupsIn(r.people.folder)
	spare, _ := w.spareShares(view, nil)
	noSilentLoss.require(spare >= 0 || w.recovered, "too few shares are left")
	if done {
		r.requireResult(w, view, rekey)
	}
	if _, complete := w.spareShares(view, r.old); complete {
		r.complete = provenRef(view)
	}
}

func (w *world) keepBackupsIn(folder string) {
	paths, _ := filepath.Glob(filepath.Join(folder, "*.backup*"))
	for _, path := range those(paths, func(path string) bool { return !w.imported[path] }) {
		w.imported[path] = true
		w.keepBackup(readFile(path))
	}
}

func (r *replacement) requireResult(w *world, view *fsm.View, rekey api.Rekey) {
	proven, _ := view.ProvenSharing()
	plansEnd.require(!slices.Contains(w.members, r.old), "%v is still a member", r.old)
	if r.Retire {
		plansEnd.require(rekey.FormerKCV != r.theft.kcv || rekey.Step == api.RekeyDone, "the stolen DKEK is not retired")
		return
	}
	lostSince := proven.Ref() == r.complete // by another step of the run, which the plan need not undo
	plansEnd.require(len(w.goodHolders(view, proven.Plan)) == len(proven.Plan.Holders) || lostSince, "a share is missing")
	plansEnd.require(r.spare == nil || !r.spare.blank && holds(view, proven.Plan, r.spare),
		"%v lacks the DKEK or a share", r.spare)
	if r.theft != nil {
		theftShows.require(r.theft.reported, "%v is not recorded as lost", r.theft)
		formerEnds.require(proven.KCV.String() != r.theft.kcv, "the stolen DKEK is in force")
		for version, kcvs := range wrappings(view) {
			formerEnds.require(!slices.Contains(kcvs, r.theft.kcv), "the stolen DKEK opens %v", version)
		}
	}
}
