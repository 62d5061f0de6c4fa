package operator_test

import (
	"context"
	"crypto"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

// site is three prepared nodes, the operators alice and bob, and carol, who only keeps a share.
type site struct {
	*nodetest.Cluster // for its network
	nodes             []*nodetest.Member
	people            []*founder
	setup             operator.Setup
	operators         []api.OperatorKey // if set, replaces alice and bob, and one approval is enough
}

type founder struct {
	*nodetest.Operator
	folder   string
	identity *age.X25519Identity
	signer   crypto.Signer
}

func (f *founder) keys(context.Context) ([]*age.X25519Identity, error) {
	return []*age.X25519Identity{f.identity}, nil
}

func newSite(t *testing.T, options nodetest.Options) *site {
	options.Blank = true
	s := &site{Cluster: nodetest.StartWith(t, 1, options)}
	for _, name := range []string{"alice", "bob", "carol"} {
		identity, err := testage.GenerateIdentity()
		must(t, err)
		person := nodetest.NewOperator(name)
		f := &founder{person, t.TempDir(), identity, person.Key}
		s.people = append(s.people, f)
		s.setup.People = append(s.setup.People, api.OperatorKey{Name: name, Public: f.Public().Public})
		s.setup.Escrow = append(s.setup.Escrow, api.EscrowPerson{Name: name, Recipient: identity.Recipient().String()})
	}
	return s.withNodes()
}

// withNodes prepares three new nodes.
func (s *site) withNodes() *site {
	s.nodes, s.setup.Nodes = nil, nil
	for range 3 {
		m := s.NewMember()
		m.Start()
		s.prepare(m, 2)
		device, err := s.Socket(m).DeviceInfo(s.T.Context(), api.DeviceQuery{})
		must(s.T, err)
		code := nodecode.Code{
			Name: m.Name, ID: m.ID(), Fingerprint: m.Fingerprint(), Address: m.Config.Listen,
			DeviceKind: device.Kind, DeviceSerial: device.Serial,
		}
		s.nodes, s.setup.Nodes = append(s.nodes, m), append(s.setup.Nodes, code.String())
	}
	if s.nodes[0].Embedder != nil {
		s.startHosts()
	}
	return s
}

func (s *site) prepare(m *nodetest.Member, approvals int) {
	request := api.SetupPrepareRequest{Operators: s.setup.People[:2], Approvals: approvals}
	if s.operators != nil {
		request = api.SetupPrepareRequest{Operators: s.operators, Approvals: 1}
	}
	_, err := s.Socket(m).SetupPrepare(s.T.Context(), request)
	must(s.T, err)
}

func (s *site) connect(f *founder, listeners ...func(operator.Event)) *operator.Operator {
	config := operator.Config{Signer: f.signer, Path: filepath.Join(f.folder, "cluster.json")}
	config.Confirm = func(context.Context, operator.Question) error { return nil }
	config.Notify = func(e operator.Event) {
		for _, listener := range listeners {
			listener(e)
		}
	}
	first := s.nodes[0]
	connection := client.Config{
		Addresses: []string{first.Config.Listen}, Members: []string{first.Fingerprint().String()},
	}
	if config.Cluster, _ = client.ReadClusterFile(config.Path); config.Cluster != nil {
		connection = config.Cluster.Config(nil)
	}
	connection.Key, connection.Dial = f.signer, s.Network.Host("127.0.2.1").Dial
	config.Client, _ = client.New(connection)
	return operator.New(config)
}

// run is one call of nodectl cluster setup: it remembers nothing but the person's files.
func (s *site) run(ctx context.Context, f *founder, setup operator.Setup, progress func(int, string)) error {
	op := s.connect(f)
	defer op.Close()
	p, err := op.PlanSetup(ctx, setup)
	if err == nil {
		err = op.ApprovePlan(ctx, p)
	}
	if err != nil {
		return err
	}
	return op.FollowPlan(ctx, p, operator.PlanOptions{Folder: f.folder, EscrowKeys: f.keys, Progress: progress})
}

// runWithInterruptions interrupts the command at each new line of progress, and gives it again.
func (s *site) runWithInterruptions(ctx context.Context, f *founder) error {
	for seen := map[string]bool{}; ; {
		once, interrupt := context.WithCancel(ctx)
		err := s.run(once, f, s.setup, func(_ int, detail string) {
			if !seen[detail] {
				seen[detail] = true
				interrupt()
			}
		})
		interrupted := once.Err() != nil
		if interrupt(); !interrupted || ctx.Err() != nil {
			return err
		}
	}
}

// both lets the two operators work at the same time.
func (s *site) both(work func(context.Context, *founder) error) {
	ctx, cancel := context.WithTimeout(s.T.Context(), 3*time.Minute)
	defer cancel()
	var group sync.WaitGroup
	for _, f := range s.people[:2] {
		group.Go(func() {
			if err := work(ctx, f); err != nil {
				s.T.Errorf("%s: %v", f.Name, err)
				cancel()
			}
		})
	}
	group.Wait()
}

// checkResult checks the cluster, and that the escrow file of each person is in the folder of keepers[i].
func (s *site) checkResult(keepers ...int) {
	t, socket := s.T, s.Socket(s.nodes[2])
	status, err := socket.ClusterStatus(t.Context())
	must(t, err)
	policy, err := socket.PolicyShow(t.Context())
	must(t, err)
	backups, _ := filepath.Glob(filepath.Join(s.people[0].folder, "*.backup"))
	if len(status.DKEK.Holders) != 3 || status.DKEK.Escrow == nil || !*policy.DualControl || len(backups) != 1 {
		t.Fatalf("%+v, %+v, backups %v", status.DKEK, policy, backups)
	}
	c, err := socket.CeremonyShow(t.Context(), api.CeremonyQuery{ID: status.DKEK.Escrow.Ceremony})
	must(t, err)
	if o, err := fsm.ParseCeremonyRequest(c.Open); err != nil || !o.AllowsCollection() {
		t.Errorf("the escrow does not allow the collection of its files: %v", err)
	}
	for i, f := range s.people {
		paths, _ := filepath.Glob(filepath.Join(s.people[keepers[i]].folder, f.Name+"*.escrow"))
		isCurrent := func(path string) bool {
			content, err := os.ReadFile(path)
			must(t, err)
			info, err := operator.EscrowFile{Content: content, Identities: f.keys}.Check(t.Context())
			return err == nil && info.Ceremony == status.DKEK.Escrow.Ceremony
		}
		if !slices.ContainsFunc(paths, isCurrent) {
			t.Errorf("%s has no file of the current escrow among %v", f.Name, paths)
		}
	}
}

func (s *site) checkUnchanged() {
	for _, m := range s.nodes {
		if m.Node != nil && m.Cluster() != [16]byte{} {
			s.T.Errorf("%s is in a cluster", m.Name)
		}
	}
}

func wantText(t testing.TB, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("want an error with %q, got %v", text, err)
	}
}

// wantTextOrHint is like wantText, but also searches the hint of err.
func wantTextOrHint(t testing.TB, err error, text string) {
	t.Helper()
	if !strings.Contains(operator.Hint(err), text) {
		wantText(t, err, text)
	}
}

func TestSetupGoesOnAfterEveryInterruption(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{})
		s.both(s.runWithInterruptions)
		must(t, s.run(t.Context(), s.people[0], s.setup, nil)) // changes nothing, and needs nobody else
		s.checkResult(0, 1, 0)
	})
}

func TestSetupIsFinishedByANewPlanAfterItsDeadline(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{})
		s.setup.Lifetime = 2 * time.Minute
		for _, steps := range []int{2, 3} { // the second plan lacks the first step, and so ends with the DKEK
			s.both(func(ctx context.Context, f *founder) error {
				ctx, interrupt := context.WithCancel(ctx)
				defer interrupt()
				wantText(t, s.run(ctx, f, s.setup, func(done int, _ string) {
					if done >= steps {
						interrupt()
					}
				}), "context canceled")
				return nil
			})
			time.Sleep(s.setup.Lifetime)
		}
		s.both(func(ctx context.Context, f *founder) error { return s.run(ctx, f, s.setup, nil) })
		s.checkResult(0, 1, 0)
	})
}

// escrowPath returns the path of a person's newest escrow file in folder, or "".
func escrowPath(folder, person string) string {
	files, _ := escrowfile.List(folder)
	for _, f := range files {
		if f.PersonName == person {
			return f.Path
		}
	}
	return ""
}

// runAndLoseKey is run for a person whose escrow key fits the plan, and then does not open the file.
func (s *site) runAndLoseKey(ctx context.Context, f founder) error {
	return s.run(ctx, &f, s.setup, func(int, string) { f.identity = s.people[2].identity })
}

func TestSetupChecksTheOwnEscrowFile(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{})
		s.both(func(ctx context.Context, f *founder) error {
			if f.Name == "alice" {
				return s.run(ctx, f, s.setup, nil)
			}
			wantText(t, s.runAndLoseKey(ctx, *f), ".escrow")
			return nil
		})
		s.checkResult(0, 0, 0)
		bob := s.people[1]
		wantText(t, s.runAndLoseKey(t.Context(), *bob), ".escrow")

		path := escrowPath(bob.folder, "bob")
		good, err := os.ReadFile(path)
		must(t, err)
		file, err := escrow.Parse(good)
		must(t, err)
		file.Sharing.Dealings[0].Commitments[0][0]++
		invented, err := file.Encode()
		must(t, err)
		must(t, os.WriteFile(path, invented, 0o600))
		wantText(t, s.run(t.Context(), bob, s.setup, nil), "does not match the escrow")
		must(t, os.WriteFile(path, good, 0o600))
		must(t, s.run(t.Context(), bob, s.setup, nil))
	})
}

func TestSetupNoticesThatDualControlIsOff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{})
		for _, m := range s.nodes {
			s.prepare(m, 1)
		}
		s.lead(s.nodes[0])
		_, err := s.Socket(s.nodes[0]).ClusterInit(t.Context(), api.InitRequest{Operators: s.setup.People[:2], Approvals: 1})
		must(t, err)
		wantText(t, s.run(t.Context(), s.people[0], s.setup, nil), "without dual control")
	})
}

func TestSetupNeedsTheSameCommandFromBoth(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{})
		s.both(func(ctx context.Context, f *founder) error {
			ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
			defer cancel()
			setup, want := s.setup, "the plan of alice differs from your command in step 5 of 6"
			if f.Name == "alice" {
				setup.Escrow, want = setup.Escrow[:2], "deadline exceeded"
			}
			var said string
			wantText(t, s.run(ctx, f, setup, func(_ int, detail string) { said += detail + "\n" }), want)
			if f.Name == "alice" && !strings.Contains(said, "not yet approved by bob\n") {
				t.Errorf("alice is told: %s", said)
			}
			return nil
		})
		s.checkUnchanged()
		s.both(func(ctx context.Context, f *founder) error { return s.run(ctx, f, s.setup, nil) }) // without a cancel
		s.checkResult(0, 1, 0)
	})
}

func TestSetupChecksBeforeItChangesAnything(t *testing.T) {
	t.Parallel()
	for want, spoil := range map[string]func(*site){
		"node node-1: cannot reach a node at":       func(s *site) { s.nodes[2].Crash() },
		"run nodectl node setup on its host again":  func(s *site) { s.nodes[2].Restart() },
		"different operators or required approvals": func(s *site) { s.prepare(s.nodes[0], 1) },
		"wrong, run nodectl node setup again":       func(s *site) { s.prepare(s.nodes[2], 1) },
		"file you did not pass":                     func(s *site) { s.setup.People = s.setup.People[:1] },
		"same name, address or device":              func(s *site) { s.setup.Nodes[1] = s.setup.Nodes[0] },
		"the threshold must be from 2 to 3":         func(s *site) { s.setup.Threshold = 1 },
		"is specified twice": func(s *site) {
			s.setup.Escrow[1].Recipient = s.setup.Escrow[0].Recipient
		},
		"the clocks of node-3 and": nil,
		"does not match its node code": func(s *site) {
			s.nodes[2].Close()
			s.nodes[2].NewDevice()
			s.nodes[2].Start()
			s.prepare(s.nodes[2], 2)
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := newSite(t, nodetest.Options{Now: func(member int) time.Time {
				if spoil == nil && member == 3 {
					return time.Now().Add(time.Minute)
				}
				return time.Now()
			}})
			if spoil != nil {
				spoil(s)
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			wantTextOrHint(t, s.run(ctx, s.people[0], s.setup, nil), want)
			s.checkUnchanged()
		})
	}
}

// openOther opens a ceremony that names a step of the plan, and has other terms.
func (s *site) openOther(ctx context.Context, step int) {
	op := s.connect(s.people[0])
	defer op.Close()
	plans, err := op.Plans(ctx)
	must(s.T, err)
	terms := api.CeremonyTerms{Reason: fmt.Sprintf("[plan %.32s step %d]", plans[0].ID, step)}
	terms.PlanStep = api.StepRef{Plan: plans[0].ID, Number: step}
	switch step {
	case 2:
		ctx := client.WithApproval(ctx, client.Approval{Reason: terms.Reason})
		op.CreateJoinToken(ctx, api.TokenCreateRequest{Name: "other"}, "")
	case 4:
		op.CreateDKEK(ctx, api.CreateDKEKRequest{Threshold: 3, CeremonyTerms: terms})
	case 5:
		op.Escrow(ctx, api.EscrowRequest{Threshold: 2, People: s.setup.Escrow[:2], AllowCollection: true, CeremonyTerms: terms})
	}
}

func TestSetupSignsNoOtherTerms(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for step, want := range map[int]string{2: "than the join token", 4: "threshold", 5: "an escrow for 2 people"} {
		synctest.Test(t, func(t *testing.T) {
			s := newSite(t, nodetest.Options{})
			s.both(func(ctx context.Context, f *founder) error {
				if f.Name == "bob" {
					wantText(t, s.run(ctx, f, s.setup, nil), want)
					return nil
				}
				once, interrupt := context.WithCancel(ctx)
				defer interrupt()
				s.run(once, f, s.setup, func(done int, _ string) {
					if done == step-1 {
						interrupt()
					}
				})
				s.openOther(ctx, step)
				return nil
			})
		})
	}
}

func TestSetupPinsNoClusterWithOtherOperators(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{})
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		alice := s.connect(s.people[0])
		defer alice.Close()
		p, err := alice.PlanSetup(ctx, s.setup)
		must(t, err)
		must(t, alice.ApprovePlan(ctx, p))

		// The node also registers carol, who is not an operator in the plan.
		s.lead(s.nodes[0])
		_, err = s.Socket(s.nodes[0]).ClusterInit(ctx, api.InitRequest{Operators: s.setup.People, Approvals: 2})
		must(t, err)
		wantText(t, alice.FollowPlan(ctx, p, operator.PlanOptions{}), "a cluster with different operators")
		if _, err := os.Stat(filepath.Join(s.people[0].folder, "cluster.json")); !os.IsNotExist(err) {
			t.Errorf("a cluster file was written, or: %v", err)
		}
	})
}

func TestSetupBelievesNoReportThatItIsDone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, ctx := newSite(t, nodetest.Options{}), t.Context()
		alice, bob := s.connect(s.people[0]), s.connect(s.people[1])
		defer alice.Close()
		defer bob.Close()
		p, err := alice.PlanSetup(ctx, s.setup)
		must(t, err)
		must(t, alice.ApprovePlan(ctx, p))
		brief, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		wantText(t, alice.FollowPlan(brief, p, operator.PlanOptions{}), "deadline exceeded")
		done := api.PlanProgress{State: api.PlanDone, Done: len(p.Steps), Signature: p.Reports[0].Signature}
		_, err = alice.Client().PlanPost(ctx, api.PlanPostRequest{ID: p.ID, PlanProgress: done})
		must(t, err)
		s.lead(s.nodes[0])
		_, err = s.Socket(s.nodes[0]).ClusterInit(ctx, api.InitRequest{Operators: s.setup.People[:2], Approvals: 2})
		must(t, err)
		if p, err = bob.PlanSetup(ctx, s.setup); err != nil || p.State == api.PlanDone {
			t.Errorf("the plan counts as done, or: %v", err)
		}
		s.prepare(s.nodes[1], 1)
		_, err = bob.PlanSetup(ctx, s.setup)
		wantText(t, err, "different operators or required approvals (1 of alice, bob)")
	})
}
