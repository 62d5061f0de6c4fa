package operator_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/keybackup"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// lostSite is a cluster to be rebuilt. It has an approver, a user with a key and one with a token. Its keys are root
// (under a rule), app/data (two versions, the first disabled) and app/own (for one client).
type lostSite struct {
	*site
	former  service
	escrows map[string][]byte // by person
}

// service is what a rebuild must bring back.
type service struct{ keys, clients, rules, policy string }

func inLostSite(t *testing.T, test func(*testing.T, *lostSite)) { inLostSiteOn(t, false, test) }

func inLostSiteOn(t *testing.T, hosted bool, test func(*testing.T, *lostSite)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &lostSite{site: newSite(t, nodetest.Options{Hosted: hosted}), escrows: map[string][]byte{}}
		s.setup.Threshold = 3
		s.both(s.once)
		s.setup.Threshold = 0
		s.fill()
		s.former = s.service()
		for i, keeper := range []int{0, 1, 0} {
			name := s.people[i].Name
			s.escrows[name], _ = os.ReadFile(escrowPath(s.people[keeper].folder, name))
		}
		s.setup.From = &operator.Rebuild{Backup: s.backUp()}
		s.setup.DKEK = &operator.DKEKSource{Escrow: s.escrows["alice"]}
		test(t, s)
	})
}

func (s *lostSite) once(ctx context.Context, f *founder) error {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	return s.run(ctx, f, s.setup, nil)
}

func (s *lostSite) as(person int) *operator.Operator {
	op := s.connect(s.people[person])
	s.T.Cleanup(op.Close)
	return op
}

func (s *lostSite) backUp() string {
	path := filepath.Join(s.T.TempDir(), "last.backup")
	_, err := s.as(0).Backup(s.T.Context(), path)
	must(s.T, err)
	return path
}

func (s *lostSite) loseNodes() {
	for _, m := range s.nodes {
		m.Crash()
	}
	s.withNodes()
}

func (s *lostSite) fill() {
	t, ctx, alice := s.T, s.T.Context(), s.as(0)
	before, err := alice.Client().PolicyShow(ctx)
	must(t, err)
	after := before
	after.Copies, after.DeleteAfterSeconds = 2, 99
	client := func(name string, role api.Who, rights operator.Rights) *operator.ClientChange {
		public := nodetest.NewOperator(name).Public()
		return &operator.ClientChange{
			Name: name, Role: role, Public: public.Public, Fingerprint: public.Fingerprint().String(), After: &rights,
		}
	}
	rights := operator.Rights{Prefixes: []string{"app/"}, Verbs: []api.Verb{api.VerbSign}}
	rights.Limits = []api.Limit{{Keys: "app/*", Count: 5, PerSeconds: 60}}
	app, token := client("app", api.User, rights), client("token", api.User, rights)
	token.Auth, token.Public, token.After.EndsAt = api.AuthToken, nil, new(time.Now().Add(time.Hour).Round(time.Second))
	dave := client("dave", api.Approver, operator.Rights{})
	rule := api.KeyRule{Approvals: 2, Clients: []string{"dave"}}
	rule.Approvers = []api.OperatorKey{s.setup.People[1], {Name: "dave", Public: dave.Public}}
	key := func(name, keyType string, clients ...string) *operator.KeyChange {
		return &operator.KeyChange{After: api.KeyCreateRequest{Name: name, Type: keyType, Clients: clients}}
	}
	s.apply([]operator.Change{
		&operator.PolicyChange{Before: before, After: after, ApprovalsBefore: 2, ApprovalsAfter: 2},
		app, token, dave, &operator.RuleChange{Key: "root", After: rule},
		key("app/data", "aes-256"), key("app/own", "ed25519", app.Fingerprint), key("root", "ecdsa-p256"),
	})
	_, err = alice.Client().KeyRotate(ctx, api.KeyRequest{Key: "app/data"})
	must(t, err)
	_, err = alice.Client().KeyDisable(ctx, api.KeyRequest{Key: "app/data@1"})
	must(t, err)
}

// apply makes changes with the approvals of both operators.
func (s *lostSite) apply(changes []operator.Change) {
	t, ctx, alice := s.T, s.T.Context(), s.as(0)
	p, err := alice.PlanChanges(ctx, "fill", "", 0, changes)
	must(t, err)
	must(t, alice.ApprovePlan(ctx, p))
	file, err := p.Encode()
	must(t, err)
	s.both(func(ctx context.Context, f *founder) error {
		op := s.as(slices.Index(s.people, f))
		p, err := op.ReadPlan(ctx, file)
		if err != nil {
			return err
		}
		return errors.Join(op.ApprovePlan(ctx, p), op.FollowPlan(ctx, p, operator.PlanOptions{}))
	})
}

func (s *lostSite) service() (has service) {
	t, ctx, c := s.T, s.T.Context(), s.as(0).Client()
	for key, err := range c.Keys(ctx, api.KeyListQuery{}) {
		must(t, err)
		for _, v := range key.Versions {
			has.keys += fmt.Sprintf("%s@%d %s %v %x\n", key.Name, v.Number, v.State, key.Clients, v.Public)
		}
		if key.Rule != nil {
			has.rules += fmt.Sprintf("%s: %s\n", key.Name, describe.RuleFromWire(*key.Rule))
		}
	}
	list, err := c.ClientList(ctx)
	must(t, err)
	for _, c := range list.Clients {
		has.clients += fmt.Sprintln(c.Name, c.Fingerprint, c.Role, c.Auth, c.Prefixes, c.Verbs, c.EndsAt,
			wire.JoinFunc(c.Limits, wire.FormatLimit))
	}
	policy, err := c.PolicyShow(ctx)
	must(t, err)
	shares, err := c.DKEKStatus(ctx)
	must(t, err)
	has.policy = fmt.Sprint(describe.Policy(policy), "; shares: ", shares.Threshold)
	return has
}

func (s *lostSite) escrowOf(person int) operator.EscrowFile {
	f := s.people[person]
	return operator.EscrowFile{Name: f.Name + ".escrow", Content: s.escrows[f.Name], Identities: f.keys}
}

// rebuild is both, while Alice and Bob enter their escrow files as soon as the nodes take them.
func (s *lostSite) rebuild(work func(context.Context, *founder) error) {
	ctx, stop := context.WithCancel(s.T.Context())
	var entering sync.WaitGroup
	for i := range 2 {
		op := operator.New(operator.Config{Client: s.Socket(s.nodes[i])})
		entering.Go(func() {
			for retry.Sleep(ctx, time.Second) == nil {
				op.EnterEscrowFiles(ctx, fsm.CeremonyCreate, []string{"alice", "bob"}, s.escrowOf(i))
			}
		})
	}
	s.both(work)
	stop()
	entering.Wait()
}

// The numbers of steps: init, two joins, the DKEK, dave, the rule, two users, the keys, and the end of the rebuild.
const dkekStep, keysStep, resumeStep = 4, 9, 10

// until returns work that stops when a number of steps is done.
func (s *lostSite) until(steps int) func(context.Context, *founder) error {
	return func(ctx context.Context, f *founder) error {
		ctx, interrupt := context.WithCancel(ctx)
		defer interrupt()
		wantText(s.T, s.run(ctx, f, s.setup, func(done int, _ string) {
			if done >= steps {
				interrupt()
			}
		}), "context canceled")
		return nil
	}
}

func (s *lostSite) checkService() {
	s.T.Helper()
	if now := s.service(); now != s.former {
		s.T.Errorf("the cluster had\n%+v\nand has\n%+v", s.former, now)
	}
}

func TestARebuildGoesOnAfterEveryInterruption(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.loseNodes()
		s.rebuild(s.runWithInterruptions)
		s.checkService()
		if kept, _ := filepath.Glob(filepath.Join(s.people[1].folder, "cluster.json.former-????????")); len(kept) != 1 {
			t.Errorf("the former cluster file is kept as %v", kept)
		}

		// Neither a repeated command nor an operator who comes late brings back a client that was removed since.
		_, err := s.as(0).Client().ClientRemove(t.Context(), api.ClientRemoveRequest{Client: "app"})
		must(t, err)
		s.former, s.people[1].folder = s.service(), t.TempDir()
		s.both(s.once)
		s.checkService()

		s.setup.From.WithoutKeys = []string{"root"}
		wantText(t, s.once(t.Context(), s.people[0]), "the rebuild has already finished")
		s.loseNodes()
		wantText(t, s.once(t.Context(), s.people[0]), "your cluster file is from a previous rebuild")
	})
}

func TestARebuildIsFinishedByNewPlans(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.loseNodes()
		s.setup.Lifetime = 2 * time.Minute
		for _, steps := range []int{2, 5, resumeStep - dkekStep} { // later plans lack the first steps
			s.rebuild(s.until(steps))
			virtualtime.Sleep(s.setup.Lifetime)
		}
		p, err := s.as(0).PlanSetup(t.Context(), s.setup)
		if must(t, err); len(p.Steps) != 2 {
			t.Errorf("after the rebuild, more than the escrow and the backup is left: %+v", p.Steps)
		}
		s.rebuild(s.once)
		s.checkService()
	})
}

func TestARebuildWithOtherPeople(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		bob := nodetest.NewOperator("bob's new key")
		s.people[1].signer, s.setup.People[1].Public = bob.Key, bob.Public().Public
		review := func(want ...string) {
			t.Helper()
			p, err := s.as(0).PlanSetup(t.Context(), s.setup)
			must(t, err)
			for _, text := range want {
				wantText(t, fmt.Errorf("%s %v", p.Headline, p.Lines), text)
			}
		}
		former := s.nodes
		s.withNodes()
		review("the former cluster is still running", "root still requires approval by 2 of bob, dave, but some of them have new keys")
		for _, m := range former {
			m.Crash()
		}
		virtualtime.Sleep(time.Hour)
		s.setup.From.WithoutClients, s.setup.From.WithoutKeys = []string{"dave"}, []string{"app/data@1", "app/own"}
		s.setup.Threshold = 2
		review("the backup is 1 hour old", "the DKEK required 3 nodes",
			"will require 2 of alice, bob", "client token, which expired")
		s.rebuild(s.once)
		now := s.service()
		if now.rules != "root: 2 of alice, bob\n" || strings.Count(now.clients, "\n") != 1 ||
			!strings.HasPrefix(now.keys, "app/data@2 enabled [] \nroot@1") {
			t.Errorf("%+v", now)
		}
	})
}

func TestARebuildChecksBeforeItChangesAnything(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		good, later := *s.setup.From, s.backUp()
		content, err := os.ReadFile(later)
		must(t, err)
		must(t, os.WriteFile(later+".cut", content[:len(content)-9], 0o600))
		altered := func(alter func(*dkek.Sharing)) []byte {
			file, err := escrow.Parse(s.escrows["alice"])
			must(t, err)
			alter(file.Sharing)
			content, err := file.Encode()
			must(t, err)
			return content
		}
		s.loseNodes()
		for want, spoil := range map[string]func(operator.Setup){
			"last.backup.cut: ":   func(q operator.Setup) { q.From.Backup = later + ".cut" },
			`no key "app/data@3"`: func(q operator.Setup) { q.From.WithoutKeys = []string{"app/data@3"} },
			`no client "eve"`:     func(q operator.Setup) { q.From.WithoutClients = []string{"eve"} },
			"the escrow file: ":   func(q operator.Setup) { q.DKEK.Escrow = q.DKEK.Escrow[:99] },
			"exactly 2 of":        func(q operator.Setup) { q.DKEK.With = []string{"bob", "eve"} },
			"not from the set of shares": func(q operator.Setup) {
				q.DKEK.Escrow = altered(func(s *dkek.Sharing) { s.Dealings[0].Commitments[0][0]++ })
			},
			"are for the DKEK 0011223344556677": func(q operator.Setup) {
				q.DKEK.Escrow, q.DKEK.KCV = nil, "0011223344556677"
				q.DKEK.At = []api.ImportPart{{Node: s.nodes[0].Name, Files: 1}}
			},
		} {
			setup := s.setup
			setup.From, setup.DKEK = new(good), new(*s.setup.DKEK)
			spoil(setup)
			_, err := s.as(0).PlanSetup(t.Context(), setup)
			wantText(t, err, want)
		}
		s.both(func(ctx context.Context, f *founder) error {
			ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
			defer cancel()
			setup, want := s.setup, "differs from your command in the backup"
			if f.Name == "alice" {
				first, _ := filepath.Glob(filepath.Join(f.folder, "*.backup"))
				setup.From, want = &operator.Rebuild{Backup: first[0]}, "deadline exceeded"
			}
			wantText(t, s.run(ctx, f, setup, nil), want)
			return nil
		})
		s.checkUnchanged()
	})
}

// importAs imports the first version of a key of the backup, as one operator can.
func (s *lostSite) importAs(original string, q api.KeyImportRequest) {
	content, err := os.ReadFile(s.setup.From.Backup)
	must(s.T, err)
	b, err := fsm.ReadBackup(bytes.NewReader(content))
	must(s.T, err)
	key, _ := b.Machine.State().Key(original)
	v, _ := b.Machine.State().Version(key.ID, 1)
	q.File, q.Type = v.Material.Blob, string(key.Type)
	_, err = s.as(0).Client().KeyImport(s.T.Context(), q)
	must(s.T, err)
}

// askBob lets Alice open a ceremony for a step by hand, and returns the error of Bob's command.
func (s *lostSite) askBob(step int, open func(*operator.Operator, api.CeremonyTerms) (api.Ceremony, error)) error {
	ctx, cancel := context.WithTimeout(s.T.Context(), time.Minute)
	defer cancel()
	alice := s.as(0)
	p, err := alice.PlanSetup(ctx, s.setup)
	must(s.T, err)
	c, err := open(alice, p.TermsOfStep(step))
	must(s.T, err)
	refusal := s.once(ctx, s.people[1])
	review, err := alice.Review(s.T.Context(), c.ID)
	must(s.T, err)
	_, err = alice.Deny(s.T.Context(), review, "")
	must(s.T, err)
	return refusal
}

func (s *lostSite) askBobToResume(alter func(*api.GovernRequest)) error {
	return s.askBob(resumeStep, func(op *operator.Operator, terms api.CeremonyTerms) (api.Ceremony, error) {
		policy := api.Policy{Copies: 2, DeleteAfterSeconds: 99, StaleForSeconds: 3600, Rebuilding: new(false)}
		q := api.GovernRequest{Policy: &policy, CeremonyTerms: terms}
		alter(&q)
		return op.Govern(s.T.Context(), q)
	})
}

func TestARebuildDoesNotEndWithOtherKeys(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for original, q := range map[string]api.KeyImportRequest{
		"root": {Name: "mine"}, "app/own": {Name: "app/own"}, "app/data": {Name: "app/data"},
	} { // without its rule, without its clients, and enabled
		t.Run(original, func(t *testing.T) {
			inLostSite(t, func(t *testing.T, s *lostSite) {
				s.loseNodes()
				s.rebuild(s.until(keysStep - 1))
				s.importAs(original, q)
				wantText(t, s.askBobToResume(func(*api.GovernRequest) {}), "has 1 key version, and the plan has 4")
				file, err := os.Open(s.setup.From.Backup)
				must(t, err)
				defer file.Close()
				rest, err := keybackup.Open(file, keybackup.Options{})
				must(t, err)
				rest.Import(t.Context(), keybackup.Through(s.as(0).Client())) // fails for root
				wantText(t, s.askBobToResume(func(*api.GovernRequest) {}), "key's name, state, usage or list")
			})
		})
	}
}

func TestARebuildSignsNoOtherTerms(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.loseNodes()
		s.both(s.until(dkekStep - 1))
		info, err := s.escrowOf(0).Check(t.Context())
		must(t, err)
		at := []api.ImportPart{{Node: s.nodes[0].Name, Files: 1}, {Node: s.nodes[1].Name, Files: 1}}
		for want, q := range map[string]api.ImportDKEKRequest{
			"check value": {At: at, KCV: "0123456789ABCDEF"}, "share files at": {At: at[:1], KCV: info.KCV},
		} {
			wantText(t, s.askBob(dkekStep, func(op *operator.Operator, terms api.CeremonyTerms) (api.Ceremony, error) {
				q.CeremonyTerms, q.Threshold = terms, 3
				return op.ImportDKEK(t.Context(), q)
			}), want)
		}
		s.rebuild(s.until(keysStep))
		dave := []api.OperatorKey{{Name: "dave", Public: nodetest.NewOperator("dave").Public().Public}}
		wantText(t, s.askBobToResume(func(q *api.GovernRequest) { q.Add = dave }), "changes the operators or the number of approvals")
		wantText(t, s.askBobToResume(func(q *api.GovernRequest) { q.Policy.Copies = 1 }), "a policy that you did not request")

		// Without his copy of the backup, Bob neither follows this plan nor approves another.
		bob := s.as(1)
		for _, without := range [][]string{{"root"}, nil} {
			s.setup.From.WithoutKeys = without
			alice := s.as(0)
			p, err := alice.PlanSetup(t.Context(), s.setup)
			must(t, err)
			must(t, alice.ApprovePlan(t.Context(), p))
			file, err := p.Encode()
			must(t, err)
			p, err = bob.ReadPlan(t.Context(), file)
			must(t, err)
			wantText(t, bob.ApprovePlan(t.Context(), p), "their own copy of the backup")
			if p.Approved {
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				wantText(t, bob.FollowPlan(ctx, p, operator.PlanOptions{}), "their own copy of the backup")
			}
		}

		s.setup.From.WithoutClients = []string{"token"} // too late: the new plan must not pretend that it is gone
		wantText(t, s.once(t.Context(), s.people[0]), `client "token" is not in the plan`)
	})
}

func TestARebuildDoesNotEndWithoutARule(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.loseNodes()
		s.setup.From.WithoutClients = []string{"dave"} // so that the operators alone can remove the rule
		s.rebuild(s.until(keysStep - 1))
		c, err := s.as(0).SetKeyRule(t.Context(), api.KeyRuleRequest{Key: "root"})
		must(t, err)
		bob := s.as(1)
		review, err := bob.Review(t.Context(), c.ID)
		must(t, err)
		_, err = bob.Approve(t.Context(), review)
		must(t, err)
		wantText(t, s.once(t.Context(), s.people[0]), "rule of key root differs")
	})
}

func TestABackupOfAnUnfinishedRebuildDoesNotCount(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.loseNodes()
		s.rebuild(s.until(keysStep - 1))
		_, err := s.as(0).RehearseRebuild(t.Context(), s.backUp(), s.escrowOf(0))
		wantText(t, err, "was made during a rebuild")
		s.both(s.until(resumeStep))
		status, err := s.as(0).Client().ClusterStatus(t.Context())
		wantText(t, fmt.Errorf("%v %v", status.Warnings, err), "the rebuild was finished")
	})
}

func TestARebuildTakesNoDKEKIntoAClusterThatUsesKeys(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t) // for the route that creates the cluster
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.loseNodes()
		alice, ctx := s.as(0), t.Context()
		for _, m := range s.nodes {
			s.prepare(m, 1)
		}
		p, err := alice.PlanSetup(ctx, s.setup)
		must(t, err)
		must(t, alice.ApprovePlan(ctx, p))
		_, err = s.Socket(s.nodes[0]).ClusterInit(ctx,
			api.InitRequest{Operators: s.setup.People[:2], Approvals: 1, DualControl: true})
		must(t, err)
		ctx, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		wantText(t, alice.FollowPlan(ctx, p, operator.PlanOptions{}), "not in rebuild mode")
		wantText(t, s.once(ctx, s.people[0]), "was not rebuilt from a backup")
	})
}

func TestARehearsalSaysWhatComesBack(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		rehearse := func(file operator.EscrowFile) error {
			lines, err := operator.New(operator.Config{}).RehearseRebuild(t.Context(), s.setup.From.Backup, file)
			return fmt.Errorf("%v, %v", lines, err)
		}
		for _, want := range []string{
			"app/data@1, app/data@2", "2 of bob, dave for root", "users with a token: token", "copies 2", "not verified",
		} {
			wantText(t, rehearse(s.escrowOf(2)), want)
		}
		file := s.escrowOf(2)
		file.Identities = s.people[0].keys
		wantText(t, rehearse(file), "the key supplied is")

		other := newSite(t, nodetest.Options{})
		other.both(func(ctx context.Context, f *founder) error { return other.run(ctx, f, other.setup, nil) })
		file.Identities = other.people[0].keys
		file.Content, _ = os.ReadFile(escrowPath(other.people[0].folder, "alice"))
		wantText(t, rehearse(file), "last.backup requires the DKEK")
	})
}

func TestARebuildNamesAnOperatorWhoHadLeft(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		path := filepath.Join(s.people[0].folder, "cluster.json")
		file, err := client.ReadClusterFile(path)
		must(t, err)
		set := fsm.OperatorSet{Number: file.Operators.Number + 1, Approvals: 1}
		cluster, _ := s.nodes[0].View().Cluster()
		set.Cluster, set.Operators = cluster.ID, []fsm.Operator{{Name: "alice", Public: s.setup.People[0].Public}}
		file.Operators = &api.OperatorSet{
			Number: set.Number, Digest: set.Digest().String(), Approvals: 1, Operators: s.setup.People[:1],
		}
		must(t, file.Write(path))
		s.loseNodes()
		_, err = s.as(0).PlanSetup(t.Context(), s.setup)
		wantText(t, err, "operator bob was removed, and bob has the same operator key")
		s.setup.From.Readmit = []string{"bob"}
		p, err := s.as(0).PlanSetup(t.Context(), s.setup)
		must(t, err)
		said := fmt.Sprint(p.Lines)
		if !strings.Contains(said, "operator bob was removed") || strings.Contains(said, "alice was removed") {
			t.Error(said)
		}
	})
}
