package simulation_test

import (
	"bytes"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func restoreActions() []action {
	return []action{
		{"restore", 4, (*world).restore},
		{"adopt", 4, (*world).adopt},
	}
}

// signPlan returns the signatures of enough operators over a plan.
func (w *world) signPlan(plan *node.RecoveryPlan) (all []fsm.Approval) {
	for _, p := range w.enoughOperators() {
		op := operator.New(operator.Config{Signer: p.Key})
		review, err := op.ReviewRecovery(plan.Statement, nil)
		must(err)
		approval, err := op.ApproveRecovery(w.ctx(), review)
		must(err)
		all = append(all, approval)
	}
	return all
}

// stopped calls do with the data folder of a member that does not run.
func (w *world) stopped(m *member, do func(*node.Stopped) error) error {
	w.cluster.Network.Resume(m.Host)
	s, err := node.OpenStopped(w.ctx(), m.Config)
	if err != nil {
		return err
	}
	defer s.Close()
	return do(s)
}

// restore tries any backup that people have. One that would lose the keys must be refused, or its plan must warn.
func (w *world) restore() {
	tried := those(w.backups, func(b *backup) bool {
		// The host's own snapshot is needed, and its log keeps the present servers.
		return !w.hosted || b.snapshot != nil && w.isOwn(b) && slices.Equal(b.members, w.memberNames())
	})
	b := pick(w, tried)
	w.settle()
	if fit := those(those(tried, w.isOwn), w.restorable()); len(fit) > 0 && !w.oneIn(3) {
		b = pick(w, fit)
	}
	need(!w.hosted || b.state().Digest() != w.members[0].View().Digest()) // no custodian would notice it
	members := len(w.members)
	aside := map[ref]*version{}
	for _, v := range w.inState(api.VersionEnabled, api.VersionDisabled) {
		if _, shown := w.show(w.operator(), v); len(shown.HeldBy) > 0 {
			aside[v.ref] = v
		}
	}
	time.Sleep(time.Millisecond) // repair-logs.md: "A node notes a removal just after it applies it"
	present, incarnation := maps.Clone(w.clients), w.members[0].View().Incarnation()
	var exempt []string
	var plan *node.RecoveryPlan
	if w.hosted {
		b, plan = w.restoreHost(b) // which may take a later backup
	}
	for _, p := range bearers {
		if w.grants[p].fingerprint != b.grants[p].fingerprint {
			delete(present, p.Name) // the client of that name is another one now, as is a token added after a rebuild
		}
	}
	if !w.hosted {
		exempt = those(slices.Sorted(maps.Keys(b.clients)), func(name string) bool { return present[name] == nil && w.oneIn(3) })
		plan = w.restoreOwnLog(b, exempt)
	}
	w.restored, w.model = true, b.model.clone()
	w.clearMarks()
	for _, l := range w.clients {
		l.known, l.used = false, 0
	}
	notes := strings.Join(slices.Concat(plan.Notes, plan.Commands), "\n")
	for _, name := range slices.Sorted(maps.Keys(w.clients)) {
		// repair-logs.md: "Clients that were removed after the backup stay removed, and the plan names them."
		// One of an earlier incarnation may instead have been lost in a restore.
		staysRemoved := strings.Contains(notes, "client "+name+" was removed")
		warned := strings.Contains(notes, "client "+name+" has access, but was removed")
		if present[name] != nil {
			// A node's backup can still record the removal of a client that has since been added again or restored.
			isFalseWarning := warned && !slices.Contains(w.removedClients, name)
			rights.require(!staysRemoved && !isFalseWarning, "the plan calls %s removed: %q", name, plan.Notes)
			continue
		}
		keysStop.require(staysRemoved || warned || b.state().Incarnation() != incarnation,
			"the plan does not name the removed client %s: %q", name, plan.Notes)
		if staysRemoved {
			delete(w.clients, name)
		}
	}
	for _, t := range w.thefts {
		// stolen.md, on the restore of a host: "The plan names the other devices, with the command that records each."
		t.reported = t.reported && !(w.hosted && strings.Contains(notes, "device retire "+t.serial))
	}
	if w.slots > 0 {
		clear(aside)
	}
	if len(w.members) < members {
		clear(aside) // they may have had the only copies
		w.recovered = true
	}
	for _, v := range w.inState(api.VersionPending) {
		if v.due.After(b.at) { // otherwise the backup may have it as destroyed
			v.due = w.now().Add(min(v.wait, time.Hour) - patience)
			statusHolds.require(strings.Contains(notes, v.name), "the plan does not name %v, which waits for its deletion: %q", v, plan.Notes)
		}
	}
	for r, v := range aside {
		v.attested = false // only the node that made it still has its statement, and may be lost
		w.aside[r] = v
	}
	for r := range w.versions {
		delete(w.aside, r)
	}
	// Nodes take a deletion back that the approvers of a later rule have not approved.
	for _, v := range those(w.inState(api.VersionPending), func(v *version) bool { return w.rules[v.name] != b.rules[v.name] }) {
		w.settle()
		if _, shown := w.show(w.operator(), v); shown.State == v.before {
			v.state = v.before
		}
		approvals.require(v.state == v.before || w.rules[v.name] == nil || b.rules == nil || v.mayBeGone(b.at),
			"%v is to be destroyed without the approvals of its rule", v)
	}
	if w.slots > 0 {
		w.deleteAside()
	}
	if w.recovered {
		w.afterLostMembers()
	}
}

// isOwn reports whether a backup is of the present cluster.
func (w *world) isOwn(b *backup) bool { return b.cluster == w.cluster }

// deleteAside makes room in small devices, which the versions that a restore took out could fill.
func (w *world) deleteAside() {
	w.settle()
	for _, m := range w.members {
		operator, err := m.CallerOf(w.cluster.Operators[0].Public().Fingerprint())
		must(err)
		device, _ := m.Node.Device(w.ctx())
		for _, object := range device.Objects.Aside {
			err := m.DeleteAside(w.ctx(), operator, object.Slot)
			rights.require(err == nil, "%v cannot delete %s: %v", m, object.Label, err)
		}
	}
	w.settled = false
}

// endangersKeys reports whether a plan warns that no blank device could get the keys. People then do not sign it.
func endangersKeys(plan *node.RecoveryPlan) bool {
	return strings.Contains(strings.Join(plan.Notes, "\n"), "the keys would survive only in the devices")
}

// namesDamagedShare reports whether the plan warns because it does not count a share that the backup has as damaged.
func namesDamagedShare(plan *node.RecoveryPlan, b *backup) bool {
	notes := strings.Join(plan.Notes, "\n")
	return slices.ContainsFunc(slices.Collect(b.state().Members()), func(m *fsm.Member) bool {
		return m.Share != nil && !m.Share.OK && strings.Contains(notes, "The share of "+m.Name+" is recorded as damaged")
	})
}

// planner returns how to make a plan that all members accept, once they have stopped. A member that
// knows of later entries or shares than the plan refuses it, and says where and how to make another.
func (w *world) planner(members []*member) func(file []byte, lost []string, exempt ...string) (*node.RecoveryPlan, error) {
	at, epoch, known := members[0], uint64(0), uint64(0)
	for _, m := range members {
		known = max(known, m.View().Index()+100) // with entries that are not applied
		for _, share := range m.Shares() {
			if share.Epoch > epoch {
				at, epoch = m, share.Epoch
			}
		}
	}
	return func(file []byte, lost []string, exempt ...string) (plan *node.RecoveryPlan, err error) {
		err = w.stopped(at, func(s *node.Stopped) (err error) {
			options := node.RestoreOptions{AcceptLoss: true, Lost: lost, Known: known, ClientsBack: slices.Clone(exempt)}
			plan, err = s.PlanRestore(w.ctx(), parseBackup(file), options)
			if err != nil || plan.NarrowedClients == nil {
				return err
			}
			// The model has the permissions of the backup, so people undo the narrowings that the plan names.
			for c := range parseBackup(file).Machine.State().Clients() {
				if strings.Contains(strings.Join(plan.Notes, "\n"), "client "+c.Name+" was changed") {
					options.ClientsBack = append(options.ClientsBack, c.Name)
				}
			}
			plan, err = s.PlanRestore(w.ctx(), parseBackup(file), options)
			return err
		})
		return plan, err
	}
}

// startTooEarly runs the only restored member beside one that has its former log, and stops both.
func (w *world) startTooEarly(restored, other *member) {
	w.say("  %v and %v start although only the first is restored", restored, other)
	restored.Start()
	other.Start()
	time.Sleep(5 * time.Second)
	keysStay.require(other.View().Incarnation() < restored.View().Incarnation(), "a minority has replaced the log of %v", other)
	w.cluster.CrashAll()
}

// restoreOwnLog follows repair-logs.md. If the backup is rightly refused, the nodes keep their logs, and the step ends.
func (w *world) restoreOwnLog(b *backup, exempt []string) *node.RecoveryPlan {
	// repair-logs.md: "members that joined since" are "no longer members".
	stay := shuffled(w, those(w.members, func(m *member) bool { return slices.Contains(b.members, m.Name) }))
	fits := w.isOwn(b) && len(stay) > 0 && w.restorable()(b)
	if len(stay) == 0 {
		stay = w.members
	}
	if len(stay) > 2 && w.oneIn(2) {
		stay = stay[1:]
	}
	gone := those(w.members, func(m *member) bool { return !slices.Contains(stay, m) })
	lost := those(b.members, func(name string) bool {
		return !slices.ContainsFunc(stay, func(m *member) bool { return m.Name == name })
	})
	scheduled, thefts := w.scheduledBackup(), w.thefts
	w.fault("all nodes lose power, and %v is restored without %v", b, gone)
	if len(gone) > 0 {
		w.stopWaiting()
		w.maySteal(gone[0])
	}
	planRestore := w.planner(stay)
	w.cluster.CrashAll()
	plan, err := planRestore(b.file, lost, exempt...)
	if err != nil || endangersKeys(plan) {
		// rekey.md, on the retire: "Afterwards no backup from before the end of step 2 can be restored".
		// repair-everything.md: "only the members of a backup can restore it".
		allEnds.require(!fits || err == nil && (len(gone) > 0 || namesDamagedShare(plan, b)),
			"%v is refused, or its plan warns: %v", b, err)
		w.say("  it is refused, or the plan warns: all machines stay, and start again")
		w.thefts = thefts
		w.repair()
		need(false)
	}
	keysStay.require(fits, "no shares open %v, and its plan does not warn: %q", b, plan.Notes)
	if len(gone) > 0 {
		w.forget(gone...)
	}
	if w.onDisk {
		w.say("  their logs are lost")
		for _, m := range w.members {
			must(os.RemoveAll(filepath.Join(m.Config.Dir, "raft")))
		}
		plan, err = planRestore(b.file, lost, exempt...)
		allEnds.require(err == nil, "%v", err)
	}
	if scheduled != nil {
		_, err := planRestore(scheduled, nil)
		statusHolds.require(err == nil, "status had no warning about the scheduled backup: %v", err)
	}
	signatures := w.signPlan(plan)
	for _, m := range w.members {
		m.owed = func() {
			err := w.stopped(m, func(s *node.Stopped) error { return s.Restore(w.ctx(), plan, signatures, parseBackup(b.file)) })
			allEnds.require(err == nil, "%v: %v", m, err)
		}
	}
	first := shuffled(w, w.members)
	if len(first) > 2 && w.oneIn(3) {
		w.say("  %v is away, and is restored when it is back", first[0])
		first = first[1:]
	}
	for i, m := range first {
		m.owed()
		m.owed = nil
		if i == 0 && len(first) > 2 && !w.onDisk && len(gone) == 0 {
			w.startTooEarly(m, first[1])
		}
	}
	for _, m := range first {
		m.Start()
	}
	return plan
}

// scheduledBackup returns the newest scheduled backup of the first member, if its status names a
// backup and warns of nothing about backups.
func (w *world) scheduledBackup() []byte {
	m := w.members[0]
	status := w.status(caller{w.cluster.Operators[0], m})
	files, _ := filepath.Glob(filepath.Join(m.Config.Backups.Dir, "*.backup"))
	if !w.scheduled || w.restored || len(files) == 0 || status.Backup == nil || slices.Contains(status.Topics, api.TopicBackup) {
		return nil
	}
	file, err := os.ReadFile(files[len(files)-1])
	if err != nil || parseBackup(file).Machine.State().Count(fsm.TableMembers) != len(w.members) {
		return nil // a newer one has just replaced it, or a restore would have to name lost members
	}
	return file
}

// restoreHost follows repair-host.md. If the custodians refuse the backup or warn of it, the host is restored again
// from a later one, as they advise. It returns the backup with which they go on.
func (w *world) restoreHost(b *backup) (*backup, *node.RecoveryPlan) {
	var plan *node.RecoveryPlan
	if b.governs != w.governs || !w.restorable()(b) {
		later := w.backUp()
		w.putHostBack(b)
		keysStay.eventually(func() string {
			plan, err := w.cluster.Leader().PlanNewIncarnation(w.ctx(), "the host was restored")
			if err == nil && endangersKeys(plan) || err != nil && strings.Contains(err.Error(), " backup") {
				return ""
			}
			return fmt.Sprintf("%v has former operators or a lost DKEK, and nothing advises another: %v", b, err)
		})
		b = later
	}
	w.putHostBack(b)
	allEnds.eventually(func() string {
		var err error
		m := w.cluster.Leader()
		if plan, err = m.PlanNewIncarnation(w.ctx(), "the host was restored"); err == nil {
			err = m.BeginIncarnation(w.ctx(), plan, w.signPlan(plan))
		}
		if err != nil {
			return err.Error()
		}
		return ""
	})
	return b, plan
}

func (w *world) putHostBack(b *backup) {
	w.fault("the host is put back to %v", b)
	err := w.cluster.Leader().Embedder.Raft.Restore(b.meta, bytes.NewReader(b.snapshot), time.Minute)
	allEnds.require(err == nil, "the host's restore: %v", err)
	time.Sleep(pick(w, []time.Duration{time.Second, 40 * time.Second}))
}

// adopt returns a version that a restore took out to its key.
func (w *world) adopt() {
	v := pick(w, sorted(w.aside, everyVersion))
	w.settle()
	w.say("%v, which a device keeps aside, is adopted", v)
	keysStay.eventually(func() string {
		missing := fmt.Sprintf("no device keeps %v aside", v)
		for _, m := range shuffled(w, w.members) {
			device, _ := m.Node.Device(w.ctx())
			for _, object := range device.Objects.Aside {
				if object.Label != v.String() {
					continue
				}
				operator, err := m.CallerOf(w.cluster.Operators[0].Public().Fingerprint())
				must(err)
				if _, err = m.AdoptAside(w.ctx(), operator, object.Slot, v.name); err == nil {
					return ""
				}
				missing = fmt.Sprintf("%v: %v", m, err)
				// An adoption needs its copies as a rotation does.
				if w.unlessDevices(w.settings[v.name]) != nil && strings.Contains(err.Error(), lacksCopies) {
					need(w.lowerCopies(v.name, &api.Error{Message: err.Error()}))
					return missing
				}
			}
		}
		return missing
	})
	w.settled = false
	delete(w.aside, v.ref)
	w.versions[v.ref] = &version{ref: v.ref, state: api.VersionEnabled, material: v.material}
}
