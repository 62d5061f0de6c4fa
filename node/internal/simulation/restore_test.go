package simulation_test

import (
	"bytes"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
)

func restoreActions() []action {
	return []action{
		{"back up", 4, (*world).backUp},
		{"restore", 4, (*world).restore},
		{"adopt", 4, (*world).adopt},
		{"import a backup into a new cluster", 1, (*world).importBackup},
		{"recover", 1, (*world).recoverCluster},
	}
}

// A backup is a backup file, and what users knew when it was made.
type backup struct {
	number int
	model
	at      time.Time
	members []string
	governs uint64
	rules   map[string]*rule // nil just after a restore, when the log may lack some
	file    []byte
	// On a host's log, it is the host's snapshot that is restored.
	meta     *raft.SnapshotMeta
	snapshot []byte
}

func (b *backup) String() string { return fmt.Sprintf("backup %d", b.number) }

func parseBackup(file []byte) *fsm.Backup {
	b, err := fsm.ReadBackup(bytes.NewReader(file))
	statusHolds.require(err == nil, "%v", err)
	return b
}

func (w *world) memberNames() (all []string) {
	for _, m := range w.members {
		all = append(all, m.Name)
	}
	return all
}

func (w *world) backUp() {
	c := w.operator()
	b := &backup{number: len(w.backups) + 1, model: w.model.clone(), members: w.memberNames(), governs: w.governs}
	w.say("%v makes %v", c, b)
	if w.settled || !w.restored {
		b.rules = maps.Clone(w.rules)
	}
	if w.hosted {
		w.settle()
		host := w.cluster.Leader().Embedder
		_, err := host.Count() // Raft makes no snapshot if nothing is new
		need(err == nil)
		future := host.Raft.Snapshot()
		need(future.Error() == nil)
		meta, content, err := future.Open()
		must(err)
		b.meta = meta
		b.snapshot, err = io.ReadAll(content)
		must(err)
	}
	w.ask(c, api.ClusterBackup, nil, &b.file)
	b.at = w.now()
	w.backups = append(w.backups, b)
}

// signPlan returns the signatures of enough operators over a plan.
func (w *world) signPlan(plan *node.RecoveryPlan) (all []fsm.Approval) {
	for _, p := range w.enoughOperators() {
		signature, err := fsm.SignMessage(p.Key, fsm.DomainRecover, plan.Statement)
		must(err)
		all = append(all, fsm.Approval{Operator: p.Public().Fingerprint(), Signature: signature})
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

func (w *world) restore() {
	need(w.slots == 0) // what is kept aside could fill such a device, which then refuses new keys and adoptions
	// A host cannot be put back to other members or operators: cluster go-on refuses a former set of operators.
	fit := those(w.backups, func(b *backup) bool { return !w.hosted || len(b.members) == len(w.members) && b.governs == w.governs })
	need(len(fit) > 0)
	w.settle()
	b := pick(w, those(fit, w.restorable()))
	need(!w.hosted || parseBackup(b.file).Machine.Digest() != w.members[0].View().Digest()) // no custodian would notice it
	aside := map[ref]*version{}
	for _, v := range w.inState(api.VersionEnabled, api.VersionDisabled) {
		if _, shown := w.show(w.operator(), v); len(shown.HeldBy) > 0 {
			aside[v.ref] = v
		}
	}
	var plan *node.RecoveryPlan
	if w.hosted {
		plan = w.restoreHost(b)
	} else {
		plan = w.restoreOwnLog(b)
	}
	w.restored, w.model = true, b.model.clone()
	w.clearMarks()
	for _, l := range w.clients {
		l.known, l.used = false, 0
	}
	notes := strings.Join(plan.Notes, "\n")
	keepsDates := w.hosted && slices.ContainsFunc(w.members, func(m *member) bool { return m.old }) && strings.Contains(notes, "waits cannot begin again")
	for _, v := range w.inState(api.VersionPending) {
		if v.due.After(b.at) { // otherwise the backup may have it as destroyed
			if !keepsDates {
				v.due = w.now().Add(min(v.wait, time.Hour) - patience)
			}
			statusHolds.require(strings.Contains(notes, v.name), "the plan does not name %v, which waits for its deletion: %q", v, plan.Notes)
		}
	}
	for r, v := range aside {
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
}

// planner returns how to make a plan that all members accept, once they have stopped. A member that
// knows of later entries or shares than the plan refuses it, and says where and how to make another.
func (w *world) planner() func(file []byte, lost []string) (*node.RecoveryPlan, error) {
	at, epoch, known := w.members[0], uint64(0), uint64(0)
	for _, m := range w.members {
		known = max(known, m.View().Index()+100) // with entries that are not applied
		for _, share := range m.Shares() {
			if share.Epoch > epoch {
				at, epoch = m, share.Epoch
			}
		}
	}
	return func(file []byte, lost []string) (plan *node.RecoveryPlan, err error) {
		err = w.stopped(at, func(s *node.Stopped) (err error) {
			plan, err = s.PlanRestore(w.ctx(), parseBackup(file), node.RestoreOptions{AcceptLoss: true, Lost: lost, Known: known})
			return err
		})
		return plan, err
	}
}

func (w *world) restoreOwnLog(b *backup) *node.RecoveryPlan {
	scheduled := w.scheduledBackup()
	w.fault("all nodes lose power, and %v is restored", b)
	planRestore := w.planner()
	w.cluster.CrashAll()
	if w.onDisk {
		w.say("  their logs are lost")
		for _, m := range w.members {
			must(os.RemoveAll(filepath.Join(m.Config.Dir, "raft")))
		}
	}
	if scheduled != nil {
		_, err := planRestore(scheduled, nil)
		statusHolds.require(err == nil, "status had no warning about the scheduled backup: %v", err)
	}
	plan, err := planRestore(b.file, those(b.members, func(name string) bool { return !slices.Contains(w.memberNames(), name) }))
	allEnds.require(err == nil, "%v", err)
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
	for _, m := range first {
		m.owed()
		m.owed = nil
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

func (w *world) restoreHost(b *backup) (plan *node.RecoveryPlan) {
	w.fault("the host is put back to %v, and the custodians go on", b)
	err := w.cluster.Leader().Embedder.Raft.Restore(b.meta, bytes.NewReader(b.snapshot), time.Minute)
	allEnds.require(err == nil, "the host's restore: %v", err)
	time.Sleep(pick(w, []time.Duration{time.Second, 40 * time.Second}))
	allEnds.eventually(func() string {
		m := w.cluster.Leader()
		if plan, err = m.PlanNewIncarnation(w.ctx(), "the host was restored"); err == nil {
			err = m.BeginIncarnation(w.ctx(), plan, w.signPlan(plan))
		}
		if err != nil {
			return err.Error()
		}
		return ""
	})
	return plan
}

// adopt returns a version that a restore took out to its key.
func (w *world) adopt() {
	v := pick(w, sorted(w.aside, everyVersion))
	w.settle()
	need(w.reached(fsm.Since(fsm.KindKeyImportAt)))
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
			}
		}
		return missing
	})
	w.settled = false
	delete(w.aside, v.ref)
	w.versions[v.ref] = &version{ref: v.ref, state: api.VersionEnabled, material: v.material}
}

// recoverCluster goes on after a majority of the machines is lost for good.
func (w *world) recoverCluster() {
	need(!w.hosted && w.slots == 0 && len(w.members) > 1 && w.oneIn(2))
	w.refillAll() // one share rewraps nothing
	order := shuffled(w, w.members)
	survivor, lost := order[0], order[1:]
	allEnds.eventually(func() string { // without enough shares, its device is the only one that will ever have the keys
		if progress := survivor.RestoreProgress(); progress.Done < progress.Total {
			return fmt.Sprintf("the device of %v has %+v", survivor, progress)
		}
		return ""
	})
	w.stopWaiting()
	w.fault("%v are lost for good, and %v recovers the cluster", lost, survivor)
	w.cluster.CrashAll()
	options := node.RecoverOptions{AcceptLoss: true}
	for _, m := range lost {
		options.Lost = append(options.Lost, m.Name)
	}
	err := w.stopped(survivor, func(s *node.Stopped) error {
		plan, err := s.PlanRecovery(w.ctx(), options)
		if err != nil {
			return err
		}
		return s.Recover(w.ctx(), plan, w.signPlan(plan))
	})
	allEnds.require(err == nil, "%v", err)
	w.forget(lost...)
	w.recovered = true
	w.clearMarks()
	survivor.Start()
}
