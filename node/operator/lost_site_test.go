package operator_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// lostSite is a cluster that is about to be lost. It has an approver, a user with a key and one with a token. Its keys are root
// (under a rule), app/data (two versions, the first disabled) and app/own (for one client).
type lostSite struct {
	*site
	former  service
	escrows map[string][]byte // by person
}

// service is what a restore must bring back.
type service struct{ keys, clients, rules, policy string }

func inLostSite(t *testing.T, test func(*testing.T, *lostSite)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &lostSite{site: newSite(t, nodetest.Options{}), escrows: map[string][]byte{}}
		s.setup.Threshold = 3
		s.both(s.once)
		s.setup.Threshold = 0
		s.fill()
		s.former = s.service()
		for i, keeper := range []int{0, 1, 0} {
			name := s.people[i].Name
			s.escrows[name], _ = os.ReadFile(escrowPath(s.people[keeper].folder, name))
		}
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

func (s *lostSite) checkService() {
	s.T.Helper()
	if now := s.service(); now != s.former {
		s.T.Errorf("the cluster had\n%+v\nand has\n%+v", s.former, now)
	}
}

// reviewAs returns the plan of the set-up as one operator sees it in a dry run.
func (s *lostSite) reviewAs(person int) *operator.Plan {
	s.T.Helper()
	setup := s.setup
	setup.NoWait = true
	p, err := s.as(person).PlanSetup(s.T.Context(), setup)
	must(s.T, err)
	return p
}

// changeOperators makes a change with the approvals of Alice and Bob.
func (s *lostSite) changeOperators(q api.GovernRequest) {
	t, ctx := s.T, s.T.Context()
	opened, err := s.as(0).Govern(ctx, q)
	must(t, err)
	bob := s.as(1)
	review, err := bob.Review(ctx, opened.ID)
	must(t, err)
	_, err = bob.Approve(ctx, review)
	must(t, err)
	virtualtime.Sleep(time.Second)
}

func wantLine(t *testing.T, p *operator.Plan, text string) {
	t.Helper()
	if !slices.ContainsFunc(p.Lines, func(l operator.Line) bool { return strings.Contains(l.Text, text) }) {
		t.Errorf("no line has %q: %v", text, p.Lines)
	}
}
