package simulation_test

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func restoreActions() []action {
	return []action{
		{"restore", 4, func(w *world) {
			if w.hosted {
				w.restore(hostRolledBack)
			} else {
				w.restore(pick(w, []disaster{nodesHeld, logsLost, machinesLost}))
			}
		}},
		{"adopt", 4, (*world).adopt},
	}
}

func (w *world) loseMajority() {
	need(!w.hosted) // a host recovers its own log
	w.restore(majorityLost)
}

// A disaster is the reason for a restore.
type disaster string

const (
	majorityLost disaster = "a majority is lost"    // the survivors continue to run
	nodesHeld    disaster = "the nodes are held"    // at least one retains its log, and people may go back to a backup
	logsLost     disaster = "all logs are lost"     // the nodes' own backups may survive
	machinesLost disaster = "all machines are lost" // only people's files are left

	hostRolledBack disaster = "the host is rolled back" // all members continue to run
)

// restoring is the intention of nodectl cluster restore.
type restoring struct {
	operator.Restore
	disaster
	survivors, lost, spares []*member
	undo                    []func() // these revert the damage to the stopped survivors

	before          evidence // the cluster just before the disaster
	presentSurvives bool     // a log or a node's own backup has that state
	given           []evidence
	base            evidence
	isRestorable    func(*backup) bool

	files *dkekCopy // of the DKEK; nil if people use none
	at    *member   // where the files are entered
	crash plannedCrash

	review string // of the plan
}

// restore follows a disaster. If the restore is rightly refused, the disaster is undone.
func (w *world) restore(d disaster) {
	need(d != majorityLost || len(w.members) > 1)
	backups := w.restorableBackups(d)
	need(len(backups) > 0 || d == majorityLost || d == nodesHeld)
	need(d != hostRolledBack || len(w.hostBackups()) > 0)
	w.prepareRestore()
	r := w.newRestoring(d, backups)
	c := &command{intention: r, author: pick(w, w.cluster.Operators), folder: w.t.TempDir()}
	s := w.newSession(c, nil)
	defer s.killAll()
	held, thefts := w.heldVersions(), w.thefts
	if w.oneIn(4) {
		// It may return an earlier restore, of whose progress an approver who has left early knows nothing.
		p, err := r.tryPlan(s)
		isNewRestore := err == nil && !p.Approved && p.Done == 0 && p.Steps[0].Kind == "restore"
		switchIsDue.require(!isNewRestore, "a working cluster is to be restored")
	}

	w.founders = w.cluster.Operators // nobody can get a new cluster file now
	defer func() { w.founders = nil }()
	r.strike(w)
	if !r.completeRequest(s) {
		w.thefts = thefts
		r.revert(w)
		return
	}
	if w.oneIn(3) {
		r.tryEarlySwitches(s)
	}
	r.run(s)
	w.founders = nil
	w.restores++
	r.observe(w, true)
	w.keepBackupsIn(c.folder) // before the model changes again, and before a status names the backup
	r.followUp(w)
	if len(r.lost) > 0 {
		clear(w.aside)
		held = nil // the lost devices may have had the only copies
	}
	w.recordQuarantine(held)
	r.checkFencing(w)
	w.afterLostMembers()
}

// restorableBackups returns the backups of this cluster whose result the model can describe.
func (w *world) restorableBackups(d disaster) []*backup {
	return those(w.backups, func(b *backup) bool {
		// The model's rules never go back, and only a survivor would supply the later ones.
		return w.isOwn(b) && (d != machinesLost || b.rules != nil && maps.Equal(b.rules, w.rules))
	})
}

// prepareRestore settles the cluster. A restore requires the newest release and accepted members, and takes its time
// from the operator's clock.
func (w *world) prepareRestore() {
	w.stopWaiting()
	w.settle()
	if ahead := time.Duration(w.ahead.Load()); ahead > 0 {
		w.fault("all nodes lose power, and people's clocks catch up")
		w.cluster.CrashAll()
		time.Sleep(ahead) // which is cheap without heartbeats
		w.ahead.Store(0)
	}
	w.upgradeNodes()
	for _, m := range those(w.members, func(m *member) bool { return w.mixed && !(m.has.scratch && m.has.fullScratch) }) {
		m.has.fullScratch = true // a reshare from files requires that each holder tests its share with a key
		w.addScratchDevice(m)
	}
	w.settle()
	var fingerprints []string
	for _, m := range w.members {
		fingerprints = append(fingerprints, m.Fingerprint().String())
	}
	for _, p := range w.cluster.Operators {
		err := w.execute(process{caller: w.somewhere(p)}, func(ctx context.Context, op *operator.Operator) error {
			if err := refreshMembers(ctx, op); err != nil {
				return err
			}
			return op.AcceptMembers(ctx, fingerprints...)
		})
		rights.require(err == nil, "%s cannot accept the members: %v", p.Name, err)
	}
	w.settle()
}

// newRestoring chooses the members that survive, and the backups that people find.
func (w *world) newRestoring(d disaster, backups []*backup) *restoring {
	r := &restoring{disaster: d, presentSurvives: d != logsLost && d != machinesLost, isRestorable: w.restorable()}
	order, surviving := shuffled(w, w.members), len(w.members)
	switch {
	case d == majorityLost:
		surviving = 1 + w.rand.IntN(len(order)/2)
	case d == machinesLost:
		surviving = 0
	case d != hostRolledBack && surviving > 1 && w.oneIn(3):
		surviving--
	}
	r.survivors, r.lost = order[:surviving], order[surviving:]
	if d == logsLost && w.scheduled && w.oneIn(2) {
		w.awaitScheduledBackup(r.survivors[0])
		r.presentSurvives = true
	}
	r.before = evidence{w.model.clone(), w.newestView(), w.now(), nil, ""}
	r.ReviewLost = true

	const mostBackups = 3
	if fit := those(backups, r.isRestorable); len(fit) > 0 && !w.oneIn(4) {
		backups = fit
	}
	folder := w.t.TempDir()
	found := shuffled(w, backups)[:min(len(backups), 1+w.rand.IntN(mostBackups))]
	foreign := those(w.backups, func(b *backup) bool { return !w.isOwn(b) })
	for _, b := range slices.Concat(found, foreign[:min(len(foreign), 1)]) {
		path := filepath.Join(folder, fmt.Sprint(b.number, ".backup"))
		must(os.WriteFile(path, b.file, 0o600))
		if w.isOwn(b) {
			r.given = append(r.given, evidence{b.model, b.state(), b.at, b, path})
		}
	}
	r.From, r.base = []string{folder}, slices.MinFunc(r.evidence(), newestFirst)
	if d == nodesHeld && len(r.given) > 0 && !w.oneIn(4) {
		r.base = r.given[0]
		r.Base = r.base.path
		if w.oneIn(4) {
			r.Reinstate = []string{"all"}
		}
	}
	return r
}

// awaitScheduledBackup waits until the newest backup that m has written is up to date.
func (w *world) awaitScheduledBackup(m *member) {
	statusHolds.eventually(func() string {
		w.copyScheduled(nil)
		isCurrent := func(b *backup) bool {
			return filepath.Dir(b.path) == m.Config.Backups.Dir && b.state().BackupDigest() == m.View().BackupDigest()
		}
		if !slices.ContainsFunc(w.scheduledBackups, isCurrent) {
			return fmt.Sprintf("%v has written no backup of its state", m)
		}
		return ""
	})
}

// strike causes the disaster, and prepares blank nodes in place of some lost members.
func (r *restoring) strike(w *world) {
	if r.disaster == hostRolledBack {
		w.rollBackHost()
		return
	}
	if r.disaster == majorityLost && w.oneIn(2) { // settle has waited for the ceremonies that earlier steps began
		w.rekeyStep()
		time.Sleep(pick(w, []time.Duration{0, 10 * time.Millisecond, 200 * time.Millisecond}))
	}
	w.fault("%s: %v survive, and people have %v", r.disaster, r.survivors, r.given)
	if len(r.lost) > 0 {
		w.maySteal(r.lost[0])
	}
	if r.disaster == majorityLost && w.oneIn(2) {
		w.crashAll(r.lost)
	} else {
		w.cluster.CrashAll()
	}
	w.members = those(w.members, func(m *member) bool { return !slices.Contains(r.lost, m) })
	for i, m := range r.survivors {
		if r.disaster == logsLost || (r.disaster == nodesHeld && i > 0 && w.oneIn(3)) {
			r.loseLog(w, m)
		}
		if r.disaster == nodesHeld || (r.disaster == logsLost && w.oneIn(3)) { // a node without a log holds itself
			must(node.Hold(m.Config))
			r.undo = append(r.undo, func() { must(node.ReleaseHold(m.Config)) })
		}
		if !m.runs() {
			m.Start()
		}
	}
	spares := w.rand.IntN(len(r.lost) + 1)
	if len(r.survivors) == 0 {
		spares = max(spares, 1)
	}
	for range spares {
		m := w.newSpare()
		if w.mixed {
			m.has.scratch, m.has.fullScratch = true, true
			m.equip(m.has)
		}
		r.spares, r.Nodes = append(r.spares, m), append(r.Nodes, w.startSpare(m, r.before.state))
	}
	w.say("  %v are blank", r.spares)
	time.Sleep(15 * time.Second) // until no survivor has a leader
}

// crashAll cuts the power of some members at the same moment.
func (w *world) crashAll(members []*member) {
	for _, m := range members {
		w.cluster.Network.Crash(m.Host)
	}
	for _, m := range those(members, (*member).runs) {
		m.Close()
	}
}

// loseLog removes the log of a stopped member. Unless the present state is to survive, its backups are lost too.
func (r *restoring) loseLog(w *world, m *member) {
	w.say("  %v loses its log", m)
	var dirs []string
	if memory := m.Config.Memory; memory != nil {
		stores := *clustertest.LogOf(memory)
		clustertest.LoseLog(memory)
		r.undo = append(r.undo, func() { *clustertest.LogOf(memory) = stores })
	} else {
		dirs = append(dirs, filepath.Join(m.Config.Dir, "raft"))
	}
	if !r.presentSurvives && w.scheduled {
		dirs = append(dirs, m.Config.Backups.Dir)
	} else if !r.presentSurvives && w.onDisk {
		dirs = append(dirs, filepath.Join(m.Config.Dir, "backups"))
	}
	for _, dir := range dirs {
		saved := filepath.Join(w.t.TempDir(), "saved")
		if os.Rename(dir, saved) == nil { // a node may have written no backup yet
			r.undo = append(r.undo, func() {
				must(os.RemoveAll(dir))
				must(os.Rename(saved, dir))
			})
		}
	}
}

// revert undoes strike, so that the run can continue after a refusal.
func (r *restoring) revert(w *world) {
	w.say("  the machines and their logs return")
	w.cluster.CrashAll()
	for _, undo := range r.undo {
		undo()
	}
	w.members = slices.Concat(r.survivors, r.lost)
	slices.SortFunc(w.members, func(a, b *member) int {
		return slices.Index(w.cluster.Members, a.Member) - slices.Index(w.cluster.Members, b.Member)
	})
	w.founders = nil
	w.repair()
}

// TestRestores runs two restores for each disaster, between changes that they can lose or must preserve.
func TestRestores(t *testing.T) {
	testtier.Long(t)
	changes := []string{"create", "rotate", "rotate", "disable", "delete", "remove a client", "limit a client"}
	for name, d := range map[string]disaster{
		"majority": majorityLost, "hold": nodesHeld, "logs": logsLost, "machines": machinesLost, "host": hostRolledBack,
	} {
		for seed := range between(max(1, *firstSeed), max(1, *firstSeed)+*rounds-1) {
			r := rand.New(rand.NewPCG(seed, uint64(len(d))))
			s := script{seed: seed, setup: setup{version: fsm.CommandVersion, onDisk: seed%2 == 0, scheduled: seed%3 == 0}}
			s.setup.hosted = d == hostRolledBack
			add := func(names ...string) {
				for _, name := range names {
					s.steps = append(s.steps, step{actionNamed(name), r.Uint64()})
				}
			}
			add("create", "create", "escrow")
			for range 2 {
				add("back up")
				for range 5 {
					add(changes[r.IntN(len(changes))])
				}
				add("back up", "rotate")
				s.steps = append(s.steps, step{action{do: func(w *world) { w.restore(d) }}, r.Uint64()})
				add("rotate", "repair, and compare")
			}
			t.Run(fmt.Sprintf("%s/seed=%d", name, seed), func(t *testing.T) {
				o := s.run(t)
				if t.Log(strings.Join(o.transcript(), "\n")); o.failure != nil || o.restores == 0 {
					t.Errorf("%d restores were completed", o.restores)
				}
			})
		}
	}
}
