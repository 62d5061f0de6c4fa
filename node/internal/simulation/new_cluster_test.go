package simulation_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// restoringAnew is the intention of nodectl cluster restore --new-cluster. Its only evidence is one backup.
type restoringAnew struct {
	restoring
	backup *backup
	people escrowPeople
	lost   []string // the versions that the DKEK does not open
}

// restoreAsNewCluster follows restore.md. The operators stay, but one of them may have a new key.
func (w *world) restoreAsNewCluster(from *dkekCopy, b *backup) {
	w.say("  %v is restored as a new cluster, with %v", b, from)
	operators := slices.Clone(w.cluster.Operators)
	if w.oneIn(3) {
		w.say("  %s has a new key", operators[0].Name)
		operators[0] = nodetest.NewOperator(operators[0].Name)
	}
	w.forgetCluster()
	r := w.newRestoringAnew(from, b, w.startMachines(operators))
	s := w.newSession(&command{intention: r, author: pick(w, operators), folder: r.people.folder}, nil)
	defer s.killAll()
	w.founders = append([]*person{s.author}, s.approvers...)
	for _, p := range w.founders {
		must(os.MkdirAll(filepath.Join(w.folder, p.Name), 0o700))
	}
	r.tryRefusals(s)
	r.run(s)
	w.founders = nil
	r.observe(w, true)
}

// startMachines prepares nodes that are in no cluster. nodetest makes a network only with a cluster, which is dropped.
func (w *world) startMachines(operators []*person) (codes []string) {
	story := w.story
	w.startBlank(1)
	w.story = story
	w.members[0].Crash()
	must(os.RemoveAll(w.members[0].Config.Dir))
	w.members, w.cluster.Members, w.cluster.Operators = nil, nil, operators
	for range w.firstNodes() {
		codes = append(codes, w.startSpare(w.newSpare(), nil))
	}
	return codes
}

func (w *world) newRestoringAnew(from *dkekCopy, b *backup, codes []string) *restoringAnew {
	r := &restoringAnew{backup: b, people: w.newEscrowPeople()}
	_, r.lost = b.openedBy(from.kcv)
	r.files, r.at = from, pick(w, w.members)

	// People have lost their cluster files too, so they trust the backup.
	folder := w.t.TempDir()
	path := filepath.Join(folder, "last.backup")
	must(os.WriteFile(path, b.file, 0o600))
	r.base = evidence{b.model, b.state(), b.at, b, path}
	r.Restore = operator.Restore{
		Nodes: codes, From: []string{path}, Trust: []string{path}, DKEK: from.source(r.at), ReviewLost: true,
		NewCluster: &operator.NewCluster{Original: filepath.Join(folder, "cluster.json"), Escrow: r.people.request.People},
	}
	for _, p := range w.cluster.Operators {
		r.NewCluster.People = append(r.NewCluster.People, api.OperatorKey{Name: p.Name, Public: p.Public().Public})
	}
	return r
}

func (*restoringAnew) restart(w *world, m *member) {
	w.restart(m)
	w.setUpSpare(m, nil)
}

// tryRefusals gives the command without accepting its losses, and with the files of DKEKs that open nothing.
func (r *restoringAnew) tryRefusals(s *session) {
	wrongFiles := those(s.dkekCopies, func(c *dkekCopy) bool { return !r.backup.fits(c) })
	for _, wrong := range wrongFiles {
		s.say("  the command is given with %v", wrong)
		r.DKEK = wrong.source(r.at)
		_, err := r.tryPlan(s)
		noSilentLoss.require(err != nil, "%v is accepted, although it opens nothing", wrong)
	}
	r.DKEK = r.files.source(r.at)

	_, err := r.tryPlan(s)
	noSilentLoss.require(err != nil || len(r.lost) == 0, "%v are left out silently", r.lost)
	if err == nil {
		return
	}
	hint := operator.Hint(err)
	refusalsDue.require(strings.Contains(hint, "--accept-loss") && (len(r.lost) > 0 || r.replacesApprovers(s.world)),
		"%v (%s)", err, hint)
	s.say("  the loss is accepted")
	r.AcceptLoss = true
}

// replacesApprovers reports whether too few of the approvers of some rule are still operators.
func (r *restoringAnew) replacesApprovers(w *world) bool {
	for _, former := range r.backup.rules {
		if len(former.approversAmong(w.cluster.Operators)) < former.needed {
			return true
		}
	}
	return false
}

// run gives the command until the plan is done.
func (r *restoringAnew) run(s *session) {
	s.approverRuns = func(planProgress) program { return r.follow }
	s.attend = func(now planProgress) error { return r.attend(s, now) }
	s.incident = []func() error{nil, s.restartNodes, s.leave}[s.rand.IntN(3)]
	for s.runToEnd() != nil {
		s.awaitRest()
	}
	s.requireNothingLeft()
	s.cluster.Refresh()
}
