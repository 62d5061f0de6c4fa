package simulation_test

import (
	"bytes"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A backup is a backup file, and what users knew when it was made.
type backup struct {
	number  int
	model   // zero for a scheduled backup that was made in the middle of a step which changed keys
	at      time.Time
	cluster *nodetest.Cluster // only to be compared
	members []string
	governs uint64
	rules   map[string]*rule // nil just after a restore, when the log may lack some
	policy  api.Policy       // valid unless rules is nil
	thefts  []*theft         // that were reported
	file    []byte
	content *fsm.Backup // only to be read: a restore changes its backup
	path    string      // of a scheduled backup
	// On a host's log, it is the host's snapshot that is restored.
	meta     *raft.SnapshotMeta
	snapshot []byte
}

func (b *backup) String() string {
	if b.path != "" {
		return fmt.Sprintf("scheduled backup %d", b.number)
	}
	return fmt.Sprintf("backup %d", b.number)
}

func (b *backup) state() *fsm.View { return b.content.Machine.State() }

func (b *backup) hasModel() bool { return b.versions != nil }

func parseBackup(file []byte) *fsm.Backup {
	b, err := fsm.ReadBackup(bytes.NewReader(file))
	statusHolds.require(err == nil, "%v", err)
	return b
}

// isOwn reports whether a backup is of the present cluster.
func (w *world) isOwn(b *backup) bool { return b.cluster == w.cluster }

// wrappings returns the check values of the DKEKs that open each live version of a state, the older one first.
// It reads them from the blobs, and not from what the state says about those.
func wrappings(state *fsm.View) map[ref][]string {
	all := map[ref][]string{}
	for key := range state.Keys("", "") {
		for v := range state.Versions(key.ID) {
			if r := (ref{key.Name, uint32(v.N)}); v.State.Live() {
				all[r] = []string{dkek.KCV(v.Material.Blob).String()}
				if v.Former != nil {
					all[r] = slices.Insert(all[r], 0, dkek.KCV(v.Former.Blob).String())
				}
			}
		}
	}
	return all
}

// openedBy returns the names of the live versions that a DKEK opens in the backup, and those of the others.
func (b *backup) openedBy(kcv string) (opened, closed []string) {
	for r, kcvs := range wrappings(b.state()) {
		if slices.Contains(kcvs, kcv) {
			opened = append(opened, r.String())
		} else {
			closed = append(closed, r.String())
		}
	}
	slices.Sort(opened)
	slices.Sort(closed)
	return opened, closed
}

// fits reports whether files are of the backup's DKEK, or of another one that opens some of its keys.
func (b *backup) fits(files *dkekCopy) bool {
	opened, _ := b.openedBy(files.kcv)
	proven, _ := b.state().ProvenSharing()
	return len(opened) > 0 || proven.KCV.String() == files.kcv
}

func (w *world) memberNames() (all []string) {
	for _, m := range w.members {
		all = append(all, m.Name)
	}
	return all
}

// keepBackup keeps a backup file that was made just now.
func (w *world) keepBackup(file []byte) *backup {
	b := w.describeBackup(file, len(w.backups)+1)
	w.say("  people keep it as %v", b)
	w.backups = append(w.backups, b)
	w.noteWrappings(b.state())
	return b
}

func (w *world) describeBackup(file []byte, number int) *backup {
	b := &backup{
		number: number, model: w.model.clone(), at: w.now(), members: w.memberNames(), governs: w.governs,
		cluster: w.cluster, thefts: w.reportedThefts(), file: file, content: parseBackup(file), policy: w.policy,
	}
	if !w.outage || !w.restored {
		b.rules = maps.Clone(w.rules)
	}
	return b
}

// fetchBackup makes a backup as curl does, which does not confirm it.
func (w *world) fetchBackup(c caller) *backup {
	var file []byte
	w.say("%v fetches a backup", c)
	w.ask(c, api.ClusterBackup, nil, &file)
	return w.keepBackup(file)
}

// storeBackup makes a backup as nodectl does.
func (w *world) storeBackup(c caller) *backup {
	w.say("%v makes a backup", c)
	op, path := w.proceduresOf(c), filepath.Join(w.t.TempDir(), "backup")
	defer op.Client().Close()
	if _, err := op.Backup(w.ctx(), path); err != nil {
		rights.require(!w.settled, "%v: %v", c, err)
		return w.fetchBackup(c) // which judges the refusal
	}
	return w.keepBackup(readFile(path))
}

func readFile(path string) []byte {
	content, err := os.ReadFile(path)
	must(err)
	return content
}

// backUp makes a backup, and one of the host if there is one.
func (w *world) backUp() *backup {
	c, save := w.operator(), w.storeBackup
	if w.oneIn(4) {
		save = w.fetchBackup
	}
	if !w.hosted {
		return save(c)
	}
	w.settle()
	host := w.cluster.Leader().Embedder
	_, err := host.Count() // Raft makes no snapshot if nothing is new
	need(err == nil)
	future := host.Raft.Snapshot()
	need(future.Error() == nil)
	meta, content, err := future.Open()
	must(err)
	snapshot, err := io.ReadAll(content)
	must(err)
	b := save(c)
	b.meta, b.snapshot = meta, snapshot
	return b
}

// copyScheduled copies the new scheduled backups off the machines. One gets the model if it has the keys of the
// present state, which is nil if the model may differ from it.
func (w *world) copyScheduled(present *fsm.View) {
	for _, m := range those(w.members, func(*member) bool { return w.scheduled }) {
		paths, _ := filepath.Glob(filepath.Join(m.Config.Backups.Dir, "*.backup"))
		for _, path := range paths {
			file, err := os.ReadFile(path)
			if err != nil {
				continue // a newer one has just replaced it
			}
			// Backups that are written in the same second have the same name.
			isCopy := func(b *backup) bool { return b.path == path && bytes.Equal(b.file, file) }
			if slices.ContainsFunc(w.scheduledBackups, isCopy) {
				continue
			}
			b := w.describeBackup(file, len(w.scheduledBackups)+1)
			b.path, b.thefts = path, nil
			if present == nil || !reflect.DeepEqual(serviceOf(b.state()), serviceOf(present)) {
				b.rules = nil
			}
			if present == nil || !slices.Equal(keyRows(b.state()), keyRows(present)) {
				b.model = model{}
			}
			w.scheduledBackups = append(w.scheduledBackups, b)
		}
	}
}

// service is what a state has about the use of its keys.
type service struct {
	clients []*fsm.Client
	rules   []*fsm.RuleRecord
	policy  fsm.Policy
}

func serviceOf(state *fsm.View) service {
	cluster, _ := state.Cluster()
	return service{slices.Collect(state.Clients()), slices.Collect(state.NewestRules()), cluster.Policy}
}

// keyRows prints what a state has about its keys, apart from their blobs.
func keyRows(state *fsm.View) (rows []string) {
	for key := range state.Keys("", "") {
		schedule, _ := state.Schedule(key.ID)
		for v := range state.Versions(key.ID) {
			rows = append(rows, fmt.Sprint(key, schedule, v.Request, v.State, state.Chain(key.ID, v.N)))
		}
	}
	return rows
}

// newestBackup returns the kept backup that a status names, or nil.
func (w *world) newestBackup(status api.Status) *backup {
	if status.Backup == nil {
		return nil
	}
	w.copyScheduled(nil)
	for _, b := range slices.Concat(w.backups, w.scheduledBackups) {
		if b.content.Index == status.Backup.Index && b.content.Time == status.Backup.At.UnixMilli() {
			return b
		}
	}
	// backups.md: "A backup counts as soon as it is sent if the caller does not confirm backups". The
	// status shows it as `sent but not confirmed`.
	// And nodes "do not know whether a file still exists".
	// With several operators, a node that has a data directory writes backups into it even without a schedule.
	wroteItself := func(m *member) bool {
		paths, _ := filepath.Glob(filepath.Join(m.Config.Dir, "backups", "*.backup"))
		return m.Config.Dir != "" && m.Name == status.Backup.By && len(paths) > 0
	}
	statusHolds.require(status.Backup.Unconfirmed || w.scheduled || slices.ContainsFunc(w.members, wroteItself),
		"status names a backup that nobody has: %+v", status.Backup)
	return nil
}
