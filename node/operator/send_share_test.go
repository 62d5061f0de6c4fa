package operator_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// shareRepair is a site with too few shares. Alice has approved a plan that reshares from her and Bob's escrow files.
type shareRepair struct {
	*lostSite
	plan   *operator.Plan
	events [2]string // what each operator's last run has printed
}

const reshareStep = 1

func inShareRepair(t *testing.T, test func(*testing.T, *shareRepair)) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		(&replacing{t: t}).damageShare(s.nodes[2]) // the threshold is 3
		change := operator.ClusterChange{DKEK: &operator.DKEKSource{EscrowPath: s.people[0].folder}}
		p, err := s.as(0).PlanClusterChange(t.Context(), change)
		must(t, err)
		must(t, s.as(0).ApprovePlan(t.Context(), p))
		test(t, &shareRepair{lostSite: s, plan: p})
	})
}

func (s *shareRepair) options(who int) operator.PlanOptions {
	return operator.PlanOptions{Folder: s.people[who].folder, EscrowKeys: s.people[who].keys, SendShare: true}
}

// follow approves and follows the plan as one operator, and interrupts the run after a minute.
func (s *shareRepair) follow(who int, options operator.PlanOptions) error {
	ctx, cancel := context.WithTimeout(s.T.Context(), time.Minute)
	defer cancel()
	s.events[who] = ""
	op := s.connect(s.people[who], func(e operator.Event) { s.events[who] += e.Text + "\n" })
	defer op.Close()
	file, err := s.plan.Encode()
	if err != nil {
		return err
	}
	p, err := op.ReadPlan(ctx, file)
	if err == nil {
		err = op.ApprovePlan(ctx, p)
	}
	if err != nil {
		return err
	}
	return op.FollowPlan(ctx, p, options)
}

// followBoth returns the results of Alice, who sends her share, and of Bob, who uses these options.
func (s *shareRepair) followBoth(bobOptions operator.PlanOptions) (aliceErr, bobErr error) {
	ended := make(chan error)
	go func() { ended <- s.follow(0, s.options(0)) }()
	bobErr = s.follow(1, bobOptions)
	return <-ended, bobErr
}

func (s *shareRepair) wantEvent(who int, text string) {
	s.T.Helper()
	if !strings.Contains(s.events[who], text) {
		s.T.Errorf("%s was not shown %q:\n%s", s.people[who].Name, text, s.events[who])
	}
}

func (s *lostSite) openCeremony() (api.Ceremony, *fsm.CeremonyRequest) {
	t, c := s.T, s.as(0).Client()
	list, err := c.CeremonyList(t.Context(), api.CeremonyListQuery{Open: true})
	if must(t, err); len(list.Ceremonies) != 1 {
		t.Fatalf("the open ceremonies are %+v", list.Ceremonies)
	}
	ceremony, err := c.CeremonyShow(t.Context(), api.CeremonyQuery{ID: list.Ceremonies[0].ID})
	must(t, err)
	req, err := fsm.ParseCeremonyRequest(ceremony.Open)
	must(t, err)
	return ceremony, req
}

// sendFalseShare sends a member a random share that is correctly encrypted for the open ceremony.
func (s *lostSite) sendFalseShare(memberID string) error {
	t, c := s.T, s.as(0).Client()
	ceremony, req := s.openCeremony()
	recipients, err := trust.VerifiedRecipients(req)
	must(t, err)
	i := slices.IndexFunc(recipients, func(r *fsm.RecipientStatement) bool { return r.Node.Node.String() == memberID })
	sealed, err := recipients[i].Key.SealImport(fsm.HashCeremonyRequest(ceremony.Open), secret.Random(dkek.Size))
	must(t, err)
	cluster, err := c.ClusterShow(t.Context())
	must(t, err)
	i = slices.IndexFunc(cluster.Members, func(m api.Endpoint) bool { return m.ID == memberID })
	_, err = c.EscrowSend(client.WithMember(t.Context(), cluster.Members[i]), api.EscrowSendRequest{Sealed: sealed})
	return err
}

func wantAPICode(t *testing.T, err error, code api.Code) {
	t.Helper()
	if !errors.Is(err, &api.Error{Code: code}) {
		t.Errorf("want the code %s, got %v", code, err)
	}
}

func TestARepairWithSentSharesSurvivesInterruptionsAndFalseShares(t *testing.T) {
	inShareRepair(t, func(t *testing.T, s *shareRepair) {
		at := s.plan.SourceOfStep(reshareStep).At
		before, _ := s.nodes[0].View().ProvenSharing()

		wantText(t, s.follow(0, s.options(0)), "deadline")
		if strings.Contains(s.events[0], "sent your share") {
			t.Error("Alice sent her share before Bob approved")
		}
		wantAPICode(t, s.sendFalseShare(at[0].Node), api.CodeWrongState)

		// Bob has no escrow file in his directory, so he is shown the commands for the socket.
		withoutFile := s.options(1)
		withoutFile.Folder = t.TempDir()
		aliceErr, bobErr := s.followBoth(withoutFile)
		wantText(t, aliceErr, "deadline")
		wantText(t, bobErr, "deadline")
		s.wantEvent(0, "sent your share to ")
		s.wantEvent(0, "waits for the escrow share of bob;")
		s.wantEvent(1, "your share was not sent")
		waiting, _ := s.openCeremony()
		for who := range s.events {
			s.wantEvent(who, "nodectl ceremony deny "+waiting.ID)
		}
		s.wantEvent(1, "dkek enter . --identity bob.key --with alice,bob")

		wantAPICode(t, s.sendFalseShare(at[0].Node), api.CodeExists)
		wantText(t, s.follow(0, s.options(0)), "deadline")
		s.wantEvent(0, "has already received a share")
		for _, m := range s.nodes {
			if id := m.ID().String(); id != at[0].Node && id != at[1].Node {
				wantAPICode(t, s.sendFalseShare(id), api.CodeNotAllowed)
			}
		}

		c, _ := s.openCeremony()
		must(t, s.sendFalseShare(at[1].Node))
		virtualtime.Sleep(10 * time.Second)
		c, err := s.as(0).Client().CeremonyShow(t.Context(), api.CeremonyQuery{ID: c.ID})
		if must(t, err); c.State != api.CeremonyFailed {
			t.Fatalf("after a false share, the ceremony is %s: %s", c.State, c.Detail)
		}
		if now, _ := s.nodes[0].View().ProvenSharing(); now.Ref() != before.Ref() {
			t.Fatal("a false share has replaced the sharing")
		}

		must(t, errors.Join(s.followBoth(s.options(1))))
		if now, _ := s.nodes[0].View().ProvenSharing(); now.Plan.Epoch <= before.Plan.Epoch || now.KCV != before.KCV {
			t.Errorf("the sharing has epoch %d and KCV %v", now.Plan.Epoch, now.KCV)
		}
	})
}

func TestOnlyTheOwnShareOfThePlannedEscrowIsSent(t *testing.T) {
	inShareRepair(t, func(t *testing.T, s *shareRepair) {
		source := s.plan.SourceOfStep(reshareStep)
		recipient := func(options operator.PlanOptions) (string, error) {
			return s.as(1).ShareRecipient(t.Context(), s.plan, options)
		}
		for who, part := range source.At {
			name, err := recipient(s.options(who))
			must(t, err)
			for _, m := range s.nodes {
				if (m.Name == name) != (m.ID().String() == part.Node) {
					t.Errorf("the share of %s goes to %s", source.People[who], name)
				}
			}
		}

		const noFile = "has none of them"
		for _, keyOwner := range []int{1, 2} { // Alice's directory has her own file and Carol's, which is not used
			options := s.options(0)
			options.EscrowKeys = s.people[keyOwner].keys
			_, err := recipient(options)
			wantText(t, err, noFile)
		}
		signed := *source
		for text, changes := range map[string][]func(){
			noFile: {
				func() { source.KCV = "0123456789ABCDEF" },
				func() { source.Sharing = strings.Repeat("0", 64) },
			},
			"together on one node": {func() { source.At = []api.ImportPart{{Node: signed.At[0].Node, Files: 2}} }},
		} {
			for _, change := range changes {
				change()
				_, err := recipient(s.options(1))
				wantText(t, err, text)
				*source = signed
			}
		}
	})
}

func TestNoShareIsSentOnTheWordOfANode(t *testing.T) {
	inShareRepair(t, func(t *testing.T, s *shareRepair) {
		wantText(t, s.follow(0, s.options(0)), "deadline")
		c, req := s.openCeremony()
		admit := func(c api.Ceremony) error { return s.as(0).AdmitShare(t.Context(), s.plan, reshareStep, c) }
		wantDiffers := func(c api.Ceremony, text string) {
			t.Helper()
			err := admit(c)
			if wantText(t, err, text); !errors.Is(err, operator.ErrPlanDiffers) {
				t.Errorf("the run would continue after %v", err)
			}
		}
		approvedByBoth := func(c api.Ceremony) api.Ceremony {
			c.Approvals = nil
			for _, f := range s.people[:2] {
				signature, err := fsm.SignMessage(f.Key, fsm.DomainApproval, c.Open)
				must(t, err)
				c.Approvals = append(c.Approvals,
					api.Approval{Operator: f.Public().Fingerprint().String(), Signature: signature})
			}
			return c
		}

		wantText(t, admit(c), "not waiting for shares")
		c.State = api.CeremonyApproved
		wantDiffers(c, "approval")
		c = approvedByBoth(c)
		must(t, admit(c))

		otherID := c
		otherID.ID = strings.Repeat("0", len(c.ID))
		wantDiffers(otherID, "belongs to ceremony")

		source := s.plan.SourceOfStep(reshareStep)
		source.At[1].Files++
		wantDiffers(c, "share file at")
		source.At[1].Files--

		source.KCV = "0123456789ABCDEF"
		wantDiffers(c, req.Plan.KCV.String())
	})
}

func TestAnImportInASetupAcceptsNoSentShare(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.startAgain()
		s.both(func(ctx context.Context, f *founder) error {
			ctx, cancel := context.WithTimeout(ctx, time.Minute)
			defer cancel()
			wantText(t, s.once(ctx, f), "deadline")
			return nil
		})
		_, req := s.openCeremony()
		wantAPICode(t, s.sendFalseShare(req.Plan.Dealers[0].Node.String()), api.CodeNotAllowed)
	})
}
