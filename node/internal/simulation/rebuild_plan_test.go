package simulation_test

import (
	"context"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// rebuilding is the intention of nodectl cluster setup --from.
type rebuilding struct {
	operator.Setup
	backup *backup
	files  *dkekCopy
	at     *member // where the files are entered
	people escrowPeople
	lost   []string // the versions that the DKEK does not open, or that no new device can import
	began  time.Time

	commands      []string // with which the first plan ends
	storeCommands sync.Once

	reached     int  // the most steps that were shown as done
	wrongShares bool // are yet to be entered
	pauses      bool // all processes are yet to be killed just before the rebuild ends
	tooLate     bool // the command is now given without the flags that leave something out
}

// rebuildByPlan follows repair-everything.md. The operators stay, but one of them may have a new key.
func (w *world) rebuildByPlan(from *dkekCopy, b *backup) {
	w.runRebuildPlan(from, b, func(*operator.Rebuild) {}).observe(w, true)
}

// runRebuildPlan is rebuildByPlan without the comparison with the model. edit may change the command's arguments.
func (w *world) runRebuildPlan(from *dkekCopy, b *backup, edit func(*operator.Rebuild)) *rebuilding {
	w.say("  a plan rebuilds the cluster from %v and %v", b, from)
	operators, folder := slices.Clone(w.cluster.Operators), w.folder
	revoked := those(slices.Sorted(maps.Keys(b.clients)), func(name string) bool { return w.clients[name] == nil && w.oneIn(2) })
	if w.oneIn(3) {
		w.say("  %s has a new key", operators[0].Name)
		operators[0] = nodetest.NewOperator(operators[0].Name)
	}
	w.forgetCluster()
	w.equipmentSeed += w.rand.Uint64N(2) // the devices of a mixed cluster may be of other models
	codes := w.startMachines(operators)
	r := w.newRebuilding(from, b, revoked)
	r.Nodes = codes
	edit(r.From)
	author := pick(w, operators)
	for _, p := range append([]*person{author}, those(operators, func(p *person) bool { return p != author })...) {
		r.People = append(r.People, api.OperatorKey{Name: p.Name, Public: p.Public().Public})
	}
	s := w.newSession(&command{intention: r, author: author, folder: r.people.folder}, nil)
	defer s.killAll()
	w.founders = append([]*person{author}, s.approvers...)
	w.takeFormerFiles(folder, b)
	r.tryRefusals(s)
	r.run(s)
	w.founders = nil
	return r
}

// startMachines prepares nodes that are in no cluster. nodetest makes a network only with a cluster, which is dropped.
func (w *world) startMachines(operators []*person) (codes []string) {
	story := w.story
	w.startBlank(1)
	w.story = story
	w.members[0].Crash()
	must(os.RemoveAll(w.members[0].Config.Dir))
	w.members, w.cluster.Members, w.cluster.Operators = nil, nil, operators
	var hosts raft.Configuration
	for range w.firstNodes() {
		m := w.newSpare()
		codes, hosts.Servers = append(codes, w.startSpare(m, nil)), append(hosts.Servers, clustertest.ServerOf(m.Member))
	}
	if w.hosted {
		must(pick(w, w.members).Embedder.BootstrapCluster(hosts).Error())
	}
	return codes
}

func (w *world) newRebuilding(from *dkekCopy, b *backup, revoked []string) *rebuilding {
	r := &rebuilding{backup: b, files: from, at: pick(w, w.members), people: w.newEscrowPeople(), began: w.now()}
	r.wrongShares, r.pauses = w.oneIn(6), w.oneIn(2)
	r.Escrow, r.DKEK = r.people.request.People, from.source(r.at)
	r.From = &operator.Rebuild{Backup: filepath.Join(w.t.TempDir(), "last.backup"), WithoutClients: revoked}
	must(os.WriteFile(r.From.Backup, b.file, 0o600))
	_, closed := b.openedBy(from.kcv)
	for _, v := range liveVersions(b.state()) {
		if w.oneIn(12) {
			r.From.WithoutKeys = append(r.From.WithoutKeys, v.String())
		} else if slices.Contains(closed, v.String()) || len(w.eligible(v)) == 0 {
			r.lost = append(r.lost, v.String())
		}
	}
	w.say("  it leaves out %v and %v, and cannot import %v", revoked, r.From.WithoutKeys, r.lost)
	return r
}

// takeFormerFiles leaves the founders their cluster files and journals, if those can confirm the backup.
func (w *world) takeFormerFiles(folder string, b *backup) {
	signed := func(e api.Endpoint) bool { return e.ID == b.content.Node.String() }
	for _, p := range w.founders {
		file, err := client.ReadClusterFile(filepath.Join(folder, p.Name, "cluster.json"))
		if err == nil && slices.ContainsFunc(file.Cluster.Members, signed) {
			must(os.Rename(filepath.Join(folder, p.Name), filepath.Join(w.folder, p.Name)))
		}
	}
}

func (*rebuilding) prepare(*world) []*person { return nil }

func (r *rebuilding) restart(w *world, m *member) {
	w.restart(m)
	w.setUpSpare(m, nil)
}

func (r *rebuilding) plan(ctx context.Context, op *operator.Operator) (*operator.Plan, error) {
	setup, from := r.Setup, *r.From
	if r.tooLate {
		from.WithoutKeys, from.WithoutClients, setup.From = nil, nil, &from
	}
	p, err := op.PlanSetup(ctx, setup)
	if err == nil {
		r.storeCommands.Do(func() { r.commands = p.Commands })
	}
	return p, err
}

// follow is the program of the other operators, who give the same command as the author.
func (r *rebuilding) follow(ctx context.Context, op *operator.Operator) error {
	p, err := r.plan(ctx, op)
	if err != nil || p.State == api.PlanDone {
		return err
	} else if err := op.ApprovePlan(ctx, p); err != nil {
		return err
	}
	return op.FollowPlan(ctx, p, operator.PlanOptions{})
}

// refuses knows one cause: a new plan after the end of the rebuild can leave nothing out. People follow its hint.
func (r *rebuilding) refuses(w *world, err error) bool {
	leavesOut := !r.tooLate && len(r.From.WithoutKeys)+len(r.From.WithoutClients) > 0
	if !leavesOut || !w.rebuildHasEnded() || !strings.Contains(operator.Hint(err), "without --without-key") {
		return false
	}
	r.tooLate = true
	return true
}

// rebuildHasEnded relies on the first govern, which ends the rebuild.
func (w *world) rebuildHasEnded() bool {
	cluster, ok := w.newestView().Cluster()
	return ok && cluster.Operators.Number > 1
}

// wrongFiles returns the files that people have of DKEKs that open nothing in the backup.
func (r *rebuilding) wrongFiles(w *world) []*dkekCopy {
	return those(w.dkekCopies, func(c *dkekCopy) bool { return !r.backup.fits(c) })
}

// tryRefusals gives the command with the files of other DKEKs, and without accepting its losses.
func (r *rebuilding) tryRefusals(s *session) {
	refused := func(setup operator.Setup, naming string) {
		err := s.alone(s.author, func(ctx context.Context, op *operator.Operator) error {
			_, err := op.PlanSetup(ctx, setup)
			return err
		})
		noSilentLoss.require(err != nil && strings.Contains(err.Error()+operator.Hint(err), naming), "no refusal names %s: %v", naming, err)
	}
	if len(r.lost) > 0 {
		refused(r.Setup, "--accept-loss")
		s.say("  the loss is accepted")
		r.From.AcceptLoss = true
	}
	for _, wrong := range r.wrongFiles(s.world) {
		s.say("  the command is given with %v", wrong)
		setup := r.Setup
		setup.DKEK = wrong.source(r.at)
		refused(setup, wrong.kcv)
	}
}

// run gives the command until the plan is done. Nothing else can be done with the cluster before that.
func (r *rebuilding) run(s *session) {
	s.approverRuns = func(planProgress) program { return r.follow }
	s.attend = func(now planProgress) error { return r.attend(s, now) }
	incidents := []func() error{nil, s.restartNodes, s.restartNodes, s.loseJournal, s.leave}
	if s.incidentAt > 0.5 { // by then, every operator can get a cluster file
		incidents = append(incidents, s.cancelByAnybody)
	}
	s.incident = incidents[s.rand.IntN(len(incidents))]
	for s.runToEnd() != nil {
		s.disturbed, s.cancelled = s.disturbed || s.cancelled, false // a cancelled plan may leave a ceremony open
		s.awaitRest()
		r.tryKeysTooEarly(s.world)
	}
	s.requireNothingLeft()
}

func (r *rebuilding) attend(s *session, now planProgress) error {
	const stepsAfterImport = 3 // the end of the rebuild, the escrow and the backup
	if r.pauses && now.done == now.steps-stepsAfterImport {
		r.pauses = false
		return s.leave()
	}
	if now.done > r.reached { // the kills of the session mostly hit the first step
		r.reached = now.done
		if kill := s.processes[pick(s.world, s.founders)]; s.oneIn(4) && kill != nil {
			kill()
		}
	}
	clustertest.AdministerHost(s.cluster.Members, now.detail)
	for c := range r.at.View().OpenCeremonies() {
		if c.Kind == fsm.CeremonyCreate {
			r.enterFiles(s)
		}
	}
	return nil
}

// enterFiles fails until the import is approved. Wrong escrow files are refused at once, and wrong shares end the import.
func (r *rebuilding) enterFiles(s *session) {
	socket := s.cluster.Socket(r.at.Member)
	defer socket.Close()
	op := operator.New(operator.Config{Client: socket})
	for _, wrong := range those(r.wrongFiles(s.world), func(c *dkekCopy) bool { return c.escrow != nil }) {
		_, err := wrong.enter(op, fsm.CeremonyCreate)
		noSilentLoss.require(err != nil, "%v takes %v, which is of another DKEK", r.at, wrong)
	}
	if !r.wrongShares {
		r.files.enter(op, fsm.CeremonyCreate)
		return
	}
	op.EnterShares(s.ctx(), fsm.CeremonyCreate, r.files.files, func(context.Context) (shares []*dkek.Secret, _ error) {
		s.say("  shares of another DKEK are entered")
		r.wrongShares, s.disturbed = false, true
		for range r.files.files {
			shares = append(shares, secret.Random(secret.KeySize))
		}
		return shares, nil
	})
}

// tryKeysTooEarly needs that no process runs. repair-everything.md: "No key can be used until each operator's command
// has compared all keys with its backup."
func (r *rebuilding) tryKeysTooEarly(w *world) {
	if _, ok := w.newestView().Cluster(); !ok || w.rebuildHasEnded() {
		return
	}
	w.say("  people try to create, rotate and use keys")
	_, hasDKEK := w.newestView().ProvenSharing()
	refused := func(c caller, route string, request, answer any) {
		err := w.once(c, [16]byte{}, route, request, answer)
		approvals.require(err != nil, "%v, %s: it is served during the rebuild", c, route)
		if hasDKEK && route != api.KeyRotate && slices.Contains(w.cluster.Operators, c.person) {
			rights.require(errors.Is(err, &api.Error{Code: api.CodeUnavailable}), "%v, %s during the rebuild: %v", c, route, err)
		}
	}
	refused(w.operator(), api.KeyCreate, api.KeyCreateRequest{Name: "ec-early", Type: string(typeOf("ec-early"))}, nil)
	for _, v := range those(r.backup.inState(api.VersionEnabled), func(v *version) bool { return !isAES(v.name) || v.ciphertext != nil }) {
		u := useOf(v)
		refused(w.operator(), api.KeyRotate, api.KeyRequest{Key: v.name}, nil)
		refused(w.operator(), u.route, u.request, u.answer)
		refused(w.somewhere(w.people["app"]), u.route, u.request, u.answer)
		if w.transit && slices.ContainsFunc(w.members, (*member).hasPort) {
			refused(w.somewhere(byToken), u.route, u.request, u.answer)
		}
	}
}
