package simulation_test

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
)

// loseAllMachines takes the cluster away as it is, with its faults and open ceremonies. People mostly restore it from
// the files that the last status named, and otherwise from any that they have.
func (w *world) loseAllMachines() {
	from, b := pick(w, w.dkekCopies), pick(w, w.backups)
	if !w.oneIn(4) && len(w.running()) > 0 {
		if named, kcv := w.promisedRestore(w.status(w.operator())); named != nil && named.hasModel() {
			from, b = pick(w, w.copiesOf(kcv)), named
		}
	}
	if !w.faulty && len(w.inState(api.VersionPending)) == 0 && w.oneIn(3) {
		w.settle()
		w.setDualControl(true) // most real clusters have it, but the other actions expect it off
		b = w.storeBackup(w.operator())
	}
	w.say("all machines are lost")
	w.startNewCluster(from, b)
}

// forgetCluster ends all nodes, and leaves only what exists outside the machines.
func (w *world) forgetCluster() {
	w.end()
	time.Sleep(time.Duration(w.ahead.Load())) // people's clocks catch up, which is cheap without heartbeats
	w.formerGoverns += w.governs
	s, kept, people, random, story, issuer, session := w.setup, w.kept, w.people, w.rand, w.story, w.issuer, w.session
	s.version = fsm.CommandVersion
	*w = *newWorld(w.t, s)
	w.kept, w.people, w.rand, w.story, w.issuer, w.session = kept, people, random, story, issuer, session
	for _, t := range w.thefts {
		t.reported = false
	}
}

// replaceCluster goes on with a blank cluster on new machines, at the same addresses.
func (w *world) replaceCluster() {
	w.forgetCluster()
	w.mixed = false
	story := w.story
	w.startBlank(w.firstNodes())
	for _, name := range clientNames {
		w.addClient(w.operator(), name)
	}
	w.story = story
}

// startNewCluster goes on in a new cluster with what a DKEK opens of a backup. The result of a restore can be checked
// only if the rules of the backup are known. A restore converts no key, so a mixed cluster imports them instead.
func (w *world) startNewCluster(from *dkekCopy, b *backup) {
	if fitting := those(w.dkekCopies, b.fits); !b.fits(from) && len(fitting) > 0 && !w.oneIn(3) {
		from = pick(w, fitting) // a restore tries the others first
	}
	canRestore := b.rules != nil && b.fits(from) && !w.hosted && !w.mixed
	if !canRestore || (!*allLost && w.oneIn(5)) {
		w.importIntoNewCluster(from, b)
	} else {
		w.restoreAsNewCluster(from, b)
	}
	w.mayReportThefts()
	w.resumeApplications()
}

// importIntoNewCluster uses single commands. Each version that the DKEK opens must come back, and the import
// must fail or name each other one.
func (w *world) importIntoNewCluster(from *dkekCopy, b *backup) {
	opened, closed := b.openedBy(from.kcv)
	w.say("  a new cluster gets %v, which opens %v of %v, and not %v", from, opened, b, closed)
	w.replaceCluster()
	w.importDKEK(from)
	report, err := w.importKeys(b)
	// A key that is refused does not stop the others, and the command fails at the end.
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
		// The import records the lost devices of the backup.
		t.reported = len(opened) > 0
	}
	w.settle()
	w.compareKeys(w.members[:1])
}

// importKeys imports a backup, and gives those keys a rule for which the import asks.
func (w *world) importKeys(b *backup) (keybackup.Report, error) {
	c := w.operator()
	call := func(_ context.Context, route string, request, answer any) error {
		said := len(w.story)
		refusal := w.ask(c, route, request, answer, api.Codes()...)
		if refusal != nil && refusal.Pending != nil { // a further version of a key that has a rule
			w.approveImport(refusal.Pending.Ceremony)
			refusal = w.ask(c, route, request, answer, api.Codes()...)
		}
		if refusal != nil {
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
			// The import refuses a weaker rule. If the backup has no record of one, choose the model's strongest.
			needed := 2
			if record := b.state().Rule(item.Key); record != nil && record.Rule.Approvals > 0 {
				needed = record.Rule.Approvals
			}
			w.changeRule(item.Key, &rule{needed, slices.Clone(w.cluster.Operators), map[string]bool{}})
		}
	}
	return file.Import(w.ctx(), call)
}

// approveImport approves the import of a key version, as the approvers of the key and as enough operators.
func (w *world) approveImport(id string) {
	name, _, _ := strings.Cut(w.ceremony(id).Key, "@")
	by := w.enoughOperators()
	if r := w.rules[name]; r != nil {
		by = slices.Concat(w.approvers(r), by)
	}
	for _, p := range by {
		if w.ceremony(id).State == api.CeremonyOpen {
			w.approve(id, []*person{p})
		}
	}
}

// takeImported makes the model that of an imported backup, without some versions.
func (w *world) takeImported(b *backup, leftOut []string) {
	clients, live := w.clients, wrappings(b.state())
	w.model = b.model.clone()
	w.clients = clients
	w.clearMarks()
	for r, v := range w.versions {
		destroyed := v.mayBeGone(b.at) && live[r] == nil
		if destroyed || slices.Contains(leftOut, r.String()) {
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

// withLossOfAll inserts files of the DKEK, a backup and the loss of all machines, if the flag asks for that.
func (s script) withLossOfAll() script {
	if !*allLost {
		return s
	}
	r, drawn := rand.New(rand.NewPCG(s.seed, 4)), s.steps
	named := func(names ...string) (steps []step) {
		for _, name := range names {
			steps = append(steps, step{actionNamed(name), r.Uint64()})
		}
		return steps
	}
	const rekey = "take one step of a rekey"
	late := those(named("replace an operator", "remove a client", rekey, rekey, rekey, "create", "delete", "escrow"),
		func(step) bool { return r.IntN(2) == 0 })
	s.steps = slices.Concat(named("create", "set a rule", "limit a client", "export the DKEK"), drawn[:12], late,
		named("back up"), drawn[12:14], named("lose all machines"), drawn[14:20])
	return s
}

// No seed has a legacy key, and few have all the rest in one backup, or a second new cluster.
func TestAServiceMovesToTwoNewClusters(t *testing.T) {
	testtier.Slowest(t)
	restored := 0
	restore := func(w *world) {
		w.restoreAsNewCluster(w.dkekCopies[restored], w.backups[len(w.backups)-1])
		w.useAtPort(byToken, w.newest("transit/aes-a"))
		w.ask(w.operator(), api.KeySign, api.SignRequest{Key: "legacy", Hash: api.SHA256, Inputs: [][]byte{make([]byte, 32)}}, nil)
		restored++
	}
	s := script{seed: 1, setup: setup{version: fsm.CommandVersion, transit: true}}
	for i, do := range []func(*world){(*world).fillService, restore, restore} {
		s.steps = append(s.steps, step{action{do: do}, uint64(i)})
	}
	if o := s.run(t); o.failure != nil || restored != 2 {
		t.Error(strings.Join(o.transcript(), "\n"))
	}
}

// fillService makes a backup with something of each kind that a restore retains.
func (w *world) fillService() {
	c, key := w.operator(), api.Key{}
	w.policy.Legacy, w.policy.DeleteAfterSeconds = []string{string(hsm.RSA1024)}, 3600
	w.approve(w.openGovern(c, api.GovernRequest{Policy: &w.policy}).ID, w.enoughOperators())
	w.governs++
	w.ask(c, api.KeyCreate, api.KeyCreateRequest{Name: "legacy", Type: w.policy.Legacy[0], Legacy: true}, nil) // not in the model
	w.ask(c, api.KeyCreate, api.KeyCreateRequest{Name: "transit/aes-a", Type: string(hsm.AES256)}, &key)
	w.made(c, key)
	w.setRule("transit/aes-a")
	key = api.Key{}
	w.ask(c, api.KeyCreate, api.KeyCreateRequest{Name: "transit/ec-cA", Type: string(hsm.ECDSAP256)}, &key)
	w.made(c, key)
	w.limitClient("app")
	w.removeClient(c, "batch")
	for _, p := range bearers {
		for w.clients[p.Name] == nil || w.grants[p].ends != nil {
			w.grantBearer(p, false)
		}
	}
	w.changeLogin()
	var opened api.Ceremony
	w.addApprover(c, w.people[approverName])
	request := api.KeyRuleRequest{Key: "later", Approvals: 1, Approvers: []string{c.Name, approverName}, ExcludesAsker: true}
	w.ask(c, api.KeyRuleSet, request, &opened)
	w.approve(opened.ID, w.enoughOperators())
	w.makeEscrow()
	w.setDualControl(true)
	w.storeBackup(c)
}
