package simulation_test

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/keybackup"
)

// loseAllMachines takes the cluster away as it is, with its faults and open ceremonies. People mostly rebuild it from
// the files that the last status named, and otherwise from any that they have.
func (w *world) loseAllMachines() {
	from, b := pick(w, w.dkekCopies), pick(w, w.backups)
	if !w.oneIn(4) && len(w.running()) > 0 {
		if named, kcv := w.promisedRebuild(w.status(w.operator())); named != nil && named.hasModel() {
			from, b = pick(w, w.copiesOf(kcv)), named
		}
	}
	w.say("all machines are lost")
	w.rebuild(from, b)
}

// replaceCluster ends all nodes, and goes on with a blank cluster on new machines, at the same addresses.
func (w *world) replaceCluster() {
	w.end()
	s, kept, people, random, story, ahead := w.setup, w.kept, w.people, w.rand, w.story, w.ahead.Load()
	s.version, s.mixed = fsm.CommandVersion, false
	*w = *newWorld(w.t, s)
	w.kept, w.people, w.rand, w.story = kept, people, random, story
	w.ahead.Store(ahead)
	for _, t := range w.thefts {
		t.reported = false
	}
	w.startBlank()
	for _, name := range clientNames {
		w.addClient(w.operator(), name)
	}
	w.story = story
}

// rebuild follows repair-everything.md. Each version that the DKEK opens must come back, and the import must fail or
// name each other one. The run goes on in the new cluster.
func (w *world) rebuild(from *dkekCopy, b *backup) {
	opened, closed := b.openedBy(from.kcv)
	w.say("  a new cluster gets %v, which opens %v of %v, and not %v", from, opened, b, closed)
	w.replaceCluster()
	w.importDKEK(from)
	report, err := w.importKeys(b)
	// repair-everything.md: "A key that is refused does not stop the others, and the command fails at the end."
	filesOpen.require(err == nil || len(opened) == 0 && len(closed) > 0, "%v", err)
	for _, name := range closed {
		named := func(item keybackup.Item) bool { return ref{item.Key, uint32(item.Version)}.String() == name }
		filesOpen.require(err != nil || slices.ContainsFunc(report.LeftOut, named), "%s is left out silently", name)
	}
	w.takeImported(b, closed)
	for name := range b.rules {
		approvals.require(w.newest(name) == nil || w.rules[name] != nil, "%s is imported without its rule", name)
	}
	for _, t := range b.thefts {
		// stolen.md: after a rebuild, the status shows "the lost devices of the backup".
		t.reported = len(opened) > 0
	}
	w.settle()
	w.compareKeys(w.members[:1])
	w.mayReportThefts()
}

// importKeys imports a backup, and gives those keys a rule for which the import asks.
func (w *world) importKeys(b *backup) (keybackup.Report, error) {
	c := w.operator()
	call := func(_ context.Context, route string, request, answer any) error {
		said := len(w.story)
		if refusal := w.ask(c, route, request, answer, api.Codes()...); refusal != nil {
			w.story = w.story[:said]
			return refusal
		}
		return nil
	}
	file, err := keybackup.Open(bytes.NewReader(b.file), keybackup.Options{})
	if err != nil {
		return keybackup.Report{}, err
	}
	report, err := file.Import(w.ctx(), call)
	if !errors.Is(err, keybackup.ErrNeedsRule) {
		return report, err
	}
	for _, item := range report.LeftOut {
		if item.Version == 0 && slices.Contains(w.keyNames(), item.Key) {
			w.setRule(item.Key)
		}
	}
	return keybackup.Import(w.ctx(), call, b.content, keybackup.Options{})
}

// takeImported makes the model that of an imported backup, without some versions.
func (w *world) takeImported(b *backup, leftOut []string) {
	clients, live := w.clients, wrappings(b.state())
	w.model = b.model.clone()
	w.clients = clients
	w.clearMarks()
	for r, v := range w.versions {
		if v.mayBeGone(b.at) && live[r] == nil || slices.Contains(leftOut, r.String()) {
			delete(w.versions, r)
		} else if v.state == api.VersionPending {
			v.state = api.VersionDisabled
		}
	}
	for key := range b.state().Keys("", "") {
		s := w.settings[key.Name]
		for v := range b.state().Versions(key.ID) { // the import names those that a schedule has made
			r := ref{key.Name, uint32(v.N)}
			if s.scheduled && v.State == fsm.Enabled && w.versions[r] == nil && !slices.Contains(leftOut, r.String()) {
				known := &material{public: v.Material.Public}
				w.versions[r] = &version{ref: r, state: api.VersionEnabled, material: known}
			}
		}
		s.copies = min(s.copies, len(w.members))
		w.settings[key.Name] = s
	}
	maps.DeleteFunc(w.settings, func(name string, _ keySettings) bool { return w.newest(name) == nil })
	maps.DeleteFunc(w.labels, func(name, _ string) bool { return w.newest(name) == nil })
}
