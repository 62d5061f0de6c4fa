package fsm_test

import (
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/model"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// walked are the models that the random walks use.
var walked = map[string]model.Ceremonies{
	"reshares": {Nodes: 5, Holders: 3, Sharings: 2, Drills: true, Restarts: true, Losses: 3, Removals: 2},
	"a restore, and drills that prove": {Nodes: 5, Holders: 3, Sharings: 2, Drills: true,
		WithoutDevice: model.NodesOf(1), Backups: true, Losses: 1, Removals: 1},
	"provisions and their reshares": {Nodes: 4, Holders: 3, Sharings: 2, HolderSets: []model.Nodes{model.First(3), model.First(4)},
		Provisions: true, Restarts: true, Rotations: true, Losses: 1, Removals: 1},
	"a create, files and new keys": {Nodes: 4, Sharings: 3, Drills: true, Restarts: true, Losses: 2, Removals: 1, FromFiles: true, Rotations: true},
}

// On random walks, the state machine must do the same as the model of key sharing.
// KEYCUSTODIAN_SEED repeats them.
func TestModelWalks(t *testing.T) {
	testtier.Long(t)
	walkAll(t, 2)
}

func TestModelWalksMore(t *testing.T) {
	testtier.Slowest(t)
	walkAll(t, 8)
}

func TestModelWalksForMinutes(t *testing.T) {
	testtier.Release(t)
	walkAll(t, 2000)
}

// walkAll does a number of walks for each model and command version.
func walkAll(t *testing.T, walks int) {
	seed := uint64(time.Now().UnixNano())
	if text := os.Getenv("KEYCUSTODIAN_SEED"); text != "" {
		var err error
		if seed, err = strconv.ParseUint(text, 10, 64); err != nil {
			t.Fatal(err)
		}
	}
	t.Logf("KEYCUSTODIAN_SEED=%d", seed)
	for name, everything := range walked {
		for version := uint64(2); version <= fsm.CommandVersion; version++ {
			m := everything
			if version == 2 {
				m.Fault = model.CommandVersion2
			}
			t.Run(fmt.Sprintf("%s, command version %d", name, version), func(t *testing.T) {
				t.Parallel()
				random, steps := rand.New(rand.NewPCG(seed, version)), 0
				for range walks {
					steps += walk(t, &m, version, random)
				}
				t.Logf("%d walks, %d steps", walks, steps)
			})
		}
	}
}

// walk takes one random path through the model, until no more sharing can come into
// force, and at most 150 steps.
func walk(t *testing.T, m *model.Ceremonies, version uint64, random *rand.Rand) int {
	f := newFollower(t, m, version)
	var path []string
	for len(path) < 150 && !settled(m, &f.state) {
		steps := slices.DeleteFunc(m.Next(f.state), func(s modelStep) bool { return s.After == f.state && s.Action.Kind != model.RotatesKey })
		if len(steps) == 0 {
			break
		}
		step := anyStep(m, steps, random)
		path = append(path, step.Action.String())
		f.follow(step)
		if why := f.compare(); why != "" {
			t.Fatalf("after\n  %s\n%s", strings.Join(path, "\n  "), why)
		}
	}
	return len(path)
}

func settled(m *model.Ceremonies, s *model.State) bool {
	pending := func(sharing model.Sharing) bool { return sharing.Status <= model.Staged }
	return !slices.ContainsFunc(s.Sharings[:min(m.Holders, 1)+m.Sharings], pending)
}

type modelStep = model.Step[model.State, model.Action]

// anyStep draws a step. It seldom takes one that hinders a ceremony, or no ceremony
// would get far. It draws first what happens and then to which node, since some
// things can happen to many nodes.
func anyStep(m *model.Ceremonies, steps []modelStep, random *rand.Rand) modelStep {
	hinders := func(s modelStep) bool {
		return !m.Unaided(s.Action) && s.Action.Kind != model.Opens && s.Action.Kind != model.Approves
	}
	if helpful := slices.DeleteFunc(slices.Clone(steps), hinders); len(helpful) > 0 && random.IntN(15) > 0 {
		steps = helpful
	}
	what := func(a model.Action) model.Action {
		return model.Action{Kind: a.Kind, Ceremony: a.Ceremony, Outcome: a.Outcome}
	}
	var kinds []model.Action
	for _, s := range steps {
		if !slices.Contains(kinds, what(s.Action)) {
			kinds = append(kinds, what(s.Action))
		}
	}
	kind := kinds[random.IntN(len(kinds))]
	steps = slices.DeleteFunc(slices.Clone(steps), func(s modelStep) bool { return what(s.Action) != kind })
	return steps[random.IntN(len(steps))]
}

// follower repeats in the state machine what happens in the model.
type follower struct {
	*lab
	model *model.Ceremonies
	state model.State
	order []person // A, B, C, ...: quorums go by the order of IDs
	opens map[model.CeremonyKind]*fsm.CeremonyRequest
	saved []byte // the backup

	cited     *fsm.CeremonyRequest // the last provision that named a reshare
	successor model.Nodes          // the holders of that reshare
}

func newFollower(t *testing.T, m *model.Ceremonies, version uint64) *follower {
	l := newLab(t)
	first := l.initFirst(fsm.Policy{})
	for v := uint64(2); v <= version; v++ {
		l.self(first, &fsm.VersionRaise{Version: v})
	}
	for _, name := range []string{"node-b", "node-c", "node-d", "node-e"}[:m.Nodes-1] {
		l.join(name)
	}
	f := &follower{lab: l, model: m, state: m.Start(), order: byID(l.nodes), opens: map[model.CeremonyKind]*fsm.CeremonyRequest{}}
	if m.Holders > 0 {
		holders := f.order[:m.Holders]
		o := l.open(fsm.CeremonyCreate, l.nodes[0])
		o.Plan = l.plan(nil, m.Holders/2+1, holders...)
		l.addRecipients(o, holders...)
		l.openApproved(o)
		l.deal(o)
		l.prove(o)
		l.self(l.nodes[0], l.close(o, l.nodes[0], fsm.OutcomeSuccess))
	}
	return f
}

func (f *follower) people(set model.Nodes) (people []person) {
	for n := range set.All() {
		people = append(people, f.order[n])
	}
	return people
}

func (f *follower) ids(set model.Nodes) (ids []dkek.NodeID) {
	for _, p := range f.people(set) {
		ids = append(ids, p.id)
	}
	return ids
}

// member returns a member through which operators can act, other than a node that is
// being removed.
func (f *follower) member(gone model.Nodes) person { return f.people(f.state.Members &^ gone)[0] }

// follow does one step of the model. Steps that concern only files and memory change
// nothing here.
func (f *follower) follow(step modelStep) {
	a, p := step.Action, f.order[step.Action.Node]
	o := f.opens[a.Ceremony]
	before := f.state
	f.state = step.After
	switch a.Kind {
	case model.Opens:
		o = f.newOpen(a, p)
		f.self(p, f.openCommand(o, p))
		if f.opens[a.Ceremony] = o; a.Successor != 0 {
			f.cited, f.successor = o, a.Successor
		}
	case model.Approves:
		f.must(f.alice, f.member(0), &fsm.CeremonyApprove{Ceremony: o.Ceremony, Approval: f.approval(o, f.alice, fsm.DomainApproval)})
	case model.RecordsDealing:
		f.self(p, f.dealingRecord(o, p))
	case model.ReleasesDealing:
		f.release(o, p, fsm.ReleaseDeal, before.Running(a.Ceremony).Dealers&before.Members)
	case model.Acknowledges:
		f.self(p, f.ack(o, p))
	case model.ReleasesShares:
		f.release(o, p, fsm.ReleaseGather, before.Sharings[a.Sharing].Holders&before.Members)
	case model.Reports:
		f.report(&before, a, o, p)
	case model.Closes:
		f.end(a, o, p)
	case model.Removes:
		f.must(f.alice, f.member(model.NodesOf(a.Node)), &fsm.MemberRemove{Node: p.id})
	case model.BacksUp:
		f.saved = f.backedUp(f.member(0))
	case model.Restores:
		f.restore(&before, a, p)
	case model.RotatesKey:
		f.rotate(a.Node)
	case model.Recovers:
		by := f.people(a.Holders)[0]
		row, _ := f.machine.State().Cluster()
		f.self(by, f.recoverCommand(by, row.Incarnation+1, f.ids(before.Members&^a.Holders)...))
	}
}

// restore replaces the state with the backup, and goes on with the sharing that the
// maker of the plan has seen proven.
func (f *follower) restore(before *model.State, a model.Action, maker person) {
	former, _ := f.machine.State().Cluster()
	inForce := before.Sharings[a.Sharing]
	row, _ := f.machine.State().Sharing(uint64(inForce.Epoch), uint64(inForce.Attempt))
	f.back(f.saved)
	clear(f.opens)
	f.cited = nil
	s := fsm.RecoverStatement{
		Cluster: cluster, Incarnation: former.Incarnation + 1, Node: maker.id, Lost: f.ids(before.Backup.Members &^ f.state.Members),
		Restore: &fsm.RestoreTerms{Epoch: uint64(f.state.Epoch) - 1},
	}
	if a.Sharing == before.Backup.InForce {
		f.self(maker, f.recoverBy(s, f.alice, f.bob))
		return
	}
	hash, later := row.Hash, row.Sharing()
	s.Restore.Sharing = &hash
	command := f.recoverBy(s, f.alice, f.bob)
	var err error
	if command.Sharing, err = later.Encode(); err != nil {
		f.t.Fatal(err)
	}
	f.self(maker, command)
}

// rotate gives a node a new key.
func (f *follower) rotate(n model.Node) {
	f.rotateKey(f.order[n], fmt.Sprintf("key %d", f.index))
	f.order[n] = f.person(f.order[n].id)
}

func (f *follower) newOpen(a model.Action, opener person) *fsm.CeremonyRequest {
	row := f.state.Sharings[a.Sharing]
	recipients := f.people(a.Holders)
	var o *fsm.CeremonyRequest
	switch proven, _ := f.machine.State().ProvenSharing(); a.Ceremony {
	case model.Drill:
		o = f.open(fsm.CeremonyDrill, opener)
		source, _ := f.machine.State().Sharing(uint64(row.Epoch), uint64(row.Attempt))
		o.Source, o.Expires = source.Ref(), f.now+23*time.Hour.Milliseconds()
	case model.Provision:
		o = f.open(fsm.CeremonyProvision, opener)
		o.Expires = f.now + 23*time.Hour.Milliseconds()
		if next := f.people(a.Successor); len(next) > 0 {
			o.Successor = &fsm.Successor{Threshold: len(next)/2 + 1}
			for _, holder := range next {
				o.Successor.Holders = append(o.Successor.Holders, holder.holder())
			}
		}
	case model.Create:
		o = f.open(fsm.CeremonyCreate, opener)
		o.Plan = f.plan(nil, len(recipients)/2+1, recipients...)
	case model.Reshare:
		o = f.open(fsm.CeremonyReshare, opener)
		o.Plan = f.plan(proven, len(recipients)/2+1, recipients...)
		o.Plan.Origin = proven.Plan.Origin
		if a.Cites {
			provision, _ := f.machine.State().Ceremony(f.cited.Ceremony)
			o.Cites = &fsm.Cite{Ceremony: provision.ID, Hash: provision.Hash}
		}
	}
	if o.Plan != nil {
		o.Plan.Epoch, o.Plan.Attempt, o.Plan.Dealers = uint64(row.Epoch), uint64(row.Attempt), nil
		for _, dealer := range f.people(f.state.Running(a.Ceremony).Dealers) {
			o.Plan.Dealers = append(o.Plan.Dealers, dealer.holder())
			if a.FromFiles {
				o.Plan.Origin, o.Files = dkek.Imported, append(o.Files, 1)
			}
		}
	}
	for n := range a.Holders.All() {
		entry := f.recipient(o, f.order[n])
		if f.model.WithoutDevice.Has(n) {
			entry.DeviceKind, entry.DeviceSerial = fsm.NoDevice, fsm.NoDevice
		}
		o.Recipients = append(o.Recipients, f.sign(f.order[n], fsm.DomainRecipient, entry))
	}
	return o
}

func (f *follower) release(o *fsm.CeremonyRequest, to person, purpose fsm.ReleasePurpose, from model.Nodes) {
	for _, holder := range f.people(from) {
		if holder.id != to.id {
			f.self(holder, &fsm.Release{Ceremony: o.Ceremony, Holder: holder.id, Recipient: to.id, Purpose: purpose, KeyHash: f.recipient(o, to).KeyHash()})
		}
	}
}

// report reports one quorum, or, in a drill of a staged sharing, all quorums that prove it.
func (f *follower) report(before *model.State, a model.Action, o *fsm.CeremonyRequest, p person) {
	sharing := before.Sharings[a.Sharing]
	row, _ := f.machine.State().Sharing(uint64(sharing.Epoch), uint64(sharing.Attempt))
	quorums := [][]dkek.NodeID{f.ids(model.Quorum(sharing.Holders, a.Node))}
	if a.Ceremony == model.Provision { // it may hold nothing
		quorums[0] = f.ids(model.Quorum(sharing.Holders, 0))
	}
	if a.Ceremony == model.Drill && sharing.Status == model.Staged {
		quorums = dkek.ProofQuorums(&row.Plan)
	}
	for _, quorum := range quorums {
		f.self(p, f.proof(o, row, p, quorum, labKCV))
	}
}

func (f *follower) end(a model.Action, o *fsm.CeremonyRequest, p person) {
	by := f.member(0)
	switch {
	case a.Outcome == model.LostKey:
		f.self(p, f.close(o, p, fsm.OutcomeLost))
	case a.Outcome == model.Denied, a.Outcome == model.Expired && (a.Ceremony == model.Drill || a.Ceremony == model.Provision):
		// if the log's time moved on, a reshare would expire too
		f.must(f.bob, by, &fsm.CeremonyDeny{Ceremony: o.Ceremony, Denial: f.approval(o, f.bob, fsm.DomainDeny)})
	case a.Outcome == model.Expired:
		f.now = max(f.now, o.Expires+1)
		f.self(by, f.close(o, by, fsm.OutcomeExpired))
	case a.Outcome == model.Unproven:
		f.self(by, f.close(o, by, fsm.OutcomeUnproven))
	default:
		f.self(by, f.close(o, by, fsm.OutcomeSuccess))
	}
}

// compareSuccessor checks that a reshare may follow the last provision that named
// one, exactly when the model allows it.
func (f *follower) compareSuccessor() string {
	if f.cited == nil {
		return ""
	}
	steps := f.model.Next(f.state)
	i := slices.IndexFunc(steps, func(s modelStep) bool {
		return s.Action.Kind == model.Opens && s.Action.Ceremony == model.Reshare && !s.Action.FromFiles
	})
	if i < 0 {
		return "" // no reshare can be opened now
	}
	a, now := steps[i].Action, f.state
	a.Cites, a.Holders = true, f.successor
	f.state = steps[i].After // has its dealers, and the number of its sharing
	o := f.newOpen(a, f.order[a.Node])
	f.state = now
	err := fsm.Validate(f.machine.State(), f.as(f.order[a.Node], f.order[a.Node], f.openCommand(o, f.order[a.Node])))
	if may := f.model.SuccessorHolders(&f.state) != 0; (err == nil) != may {
		return fmt.Sprintf("reshare to %v that follows a provision: %v, in the model it may be opened: %v", f.successor, err, may)
	}
	return ""
}

// compare says where the state machine differs from the model.
func (f *follower) compare() string {
	view, s := f.machine.State(), &f.state
	statuses := map[model.Status]fsm.SharingStatus{
		model.Dealing: fsm.SharingDealing, model.Staged: fsm.SharingStaged, model.Proven: fsm.SharingProven,
		model.Superseded: fsm.SharingSuperseded, model.Dropped: fsm.SharingDropped,
	}
	for i, sharing := range s.Sharings[:s.Known] {
		row, ok := view.Sharing(uint64(sharing.Epoch), uint64(sharing.Attempt))
		if !ok && sharing.Status == model.Forgotten {
			continue
		}
		if !ok || row.Status != statuses[sharing.Status] {
			return fmt.Sprintf("sharing %d is %s, in the model %s", i, row.Status, statuses[sharing.Status])
		}
	}
	proven, ok := view.ProvenSharing()
	if inForce := s.Sharings[s.InForce]; ok != s.HasDKEK() ||
		ok && (proven.Plan.Epoch != uint64(inForce.Epoch) || proven.Plan.Attempt != uint64(inForce.Attempt)) {
		return "another sharing is in force in the model"
	}
	if cluster, _ := view.Cluster(); (cluster.ReshareDue != "") != s.Due {
		return fmt.Sprintf("a reshare is due: %q, in the model: %v", cluster.ReshareDue, s.Due)
	}
	if why := f.compareCeremonies(); why != "" {
		return why
	}
	if why := f.compareSuccessor(); why != "" {
		return why
	}
	for i, p := range f.order {
		n := model.Node(i)
		if _, is := view.Member(p.id); is != s.Members.Has(n) {
			return fmt.Sprintf("%v is a member: %v, in the model: %v", n, is, !is)
		}
		if !s.Members.Has(n) || s.Members.Len() == 1 {
			continue
		}
		err := fsm.Validate(view, f.as(f.alice, f.member(model.NodesOf(n)), &fsm.MemberRemove{Node: p.id}))
		if may := f.model.MayRemove(s, n); (err == nil) != may {
			return fmt.Sprintf("removal of %v: %v, in the model it may go: %v", n, err, may)
		}
	}
	return ""
}

// compareCeremonies compares which ceremonies are open, and which could be closed as a success.
func (f *follower) compareCeremonies() string {
	for kind, o := range f.opens {
		c := f.state.Running(kind)
		if is := f.outcome(o) == fsm.OutcomeOpen; is != (c.Kind != model.None) {
			return fmt.Sprintf("the %v is open: %v, in the model: %v", kind, is, !is)
		}
		if c.Kind == model.None {
			continue
		}
		by := f.member(0)
		err := fsm.Validate(f.machine.State(), f.as(by, by, f.close(o, by, fsm.OutcomeSuccess)))
		if may := f.model.MayClose(&f.state, c); (err == nil) != may {
			return fmt.Sprintf("end of the %v as a success: %v, in the model: %v", kind, err, may)
		}
	}
	return ""
}
