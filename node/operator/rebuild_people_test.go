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
	"time"

	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/internal/caller/escrowfile"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// sendingShare follows the rebuild with the founder's own escrow file and PlanOptions.SendShare.
func (s *lostSite) sendingShare(ctx context.Context, f *founder) error {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	op, setup := s.connect(f), s.setup
	defer op.Close()
	setup.DKEK = &operator.DKEKSource{Escrow: s.escrows[f.Name]}
	p, err := op.PlanSetup(ctx, setup)
	if err == nil {
		err = op.ApprovePlan(ctx, p)
	}
	if err != nil {
		return err
	}
	return op.FollowPlan(ctx, p, operator.PlanOptions{Folder: f.folder, EscrowKeys: f.keys, SendShare: true})
}

func TestARebuildWithSentShares(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		send := func(node int) error {
			ctx := t.Context()
			cluster, err := s.as(0).Client().ClusterShow(ctx)
			must(t, err)
			for _, m := range cluster.Members {
				if m.Name == s.nodes[node].Name {
					ctx = client.WithMember(ctx, m)
				}
			}
			_, err = s.as(0).Client().EscrowSend(ctx, api.EscrowSendRequest{Sealed: make([]byte, 32)})
			return err
		}
		wantText(t, send(0), "must be entered at the node's socket")
		s.loseNodes()
		// Bob does not send his share at first, so both commands wait until they are interrupted.
		s.both(func(ctx context.Context, f *founder) error {
			ctx, cancel := context.WithTimeout(ctx, time.Minute)
			defer cancel()
			if f.Name == "alice" {
				wantText(t, s.sendingShare(ctx, f), "deadline")
			} else {
				wantText(t, s.once(ctx, f), "deadline")
			}
			return nil
		})
		wantText(t, send(1), "the share is not encrypted to")
		wantText(t, send(2), "no open import expects shares")
		s.both(s.sendingShare)
		s.checkService()
	})
}

func TestARebuildThatWaitsForAShareIsRepeatedWithOtherPeople(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.loseNodes()
		ctx := t.Context()
		follow := func(f *founder, with ...string) (*operator.Plan, error) {
			ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
			defer cancel()
			op, setup := s.connect(f), s.setup
			defer op.Close()
			setup.DKEK = &operator.DKEKSource{Escrow: s.escrows[f.Name], With: with}
			p, err := op.PlanSetup(ctx, setup)
			if err == nil {
				err = op.ApprovePlan(ctx, p)
			}
			if err != nil {
				return nil, err
			}
			return p, op.FollowPlan(ctx, p, operator.PlanOptions{Folder: f.folder, EscrowKeys: f.keys, SendShare: true})
		}
		var stalled *operator.Plan
		s.both(func(_ context.Context, f *founder) error {
			p, err := follow(f, "alice", "carol") // Carol is away
			if wantText(t, err, "deadline"); f.Name == "alice" {
				stalled = p
			}
			return nil
		})
		if people := stalled.EscrowPeople(); !slices.Equal(people, []string{"alice", "carol"}) {
			t.Errorf("the plan requires the shares of %v", people)
		}
		alice := s.as(0)
		must(t, alice.CancelPlan(ctx, stalled, ""))
		c, _ := s.openCeremony()
		review, err := alice.Review(ctx, c.ID)
		must(t, err)
		_, err = alice.Deny(ctx, review, "")
		must(t, err)
		s.both(func(_ context.Context, f *founder) error {
			_, err := follow(f, "alice", "bob")
			return err
		})
		s.checkService()
	})
}

func TestARebuildWithOneShareFromPaper(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		file, err := escrowfile.Parse("alice.escrow", s.escrows["alice"])
		must(t, err)
		s.escrows["alice"] = []byte(file.PaperText())
		s.loseNodes()
		before, after, _ := strings.Cut(file.PaperText(), "\n007  ")
		s.setup.DKEK.Escrow = []byte(before + "\n007  " + after[4:]) // omits the line's first group of data
		_, err = s.as(0).PlanSetup(t.Context(), s.setup)
		wantText(t, err, "line 007")
		s.both(s.sendingShare)
		s.checkService()
	})
}

func TestARehearsalComparesAPaperShareWithTheBackup(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		own := s.escrowOf(0)
		file, err := escrowfile.Parse(own.Name, own.Content)
		must(t, err)
		// Alice's share still matches its commitments if only another person's commitment differs.
		other := (slices.Index(file.People, file.Person()) + 1) % len(file.People)
		file.Sharing.Dealings[0].Commitments[other][0]++
		file.Content, err = file.Encode()
		must(t, err)
		own.Content = []byte(file.PaperText())
		_, err = s.as(0).RehearseRebuild(t.Context(), s.setup.From.Backup, own)
		wantText(t, err, "not from the set of shares")
	})
}

func TestNoShareIsSentForAnImportThatDiffersFromThePlan(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.loseNodes()
		s.both(s.until(dkekStep - 1))
		ctx, alice, bob := t.Context(), s.as(0), s.as(1)
		p, err := alice.PlanSetup(ctx, s.setup)
		must(t, err)
		c, err := alice.ImportDKEK(ctx, api.ImportDKEKRequest{
			KCV:       "0123456789ABCDEF", // not the plan's
			At:        []api.ImportPart{{Node: s.nodes[0].Name, Files: 1}, {Node: s.nodes[1].Name, Files: 1}},
			Threshold: 3, CeremonyTerms: p.TermsOfStep(dkekStep),
		})
		must(t, err)
		review, err := bob.Review(ctx, c.ID)
		must(t, err)
		_, err = bob.Approve(ctx, review)
		must(t, err)
		wantText(t, s.sendingShare(ctx, s.people[1]), "differs from the plan")
	})
}

func TestARebuildKeepsOnlyConfirmedPeople(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := &lostSite{site: newSite(t, nodetest.Options{})}
		people, holders := s.setup.People, s.setup.Escrow
		s.setup.Escrow = holders[:2]
		s.both(s.once)
		own, err := os.ReadFile(escrowPath(s.people[0].folder, "alice"))
		must(t, err)
		first := s.backUp()
		virtualtime.Sleep(time.Minute)
		s.setup.Escrow = []api.EscrowPerson{holders[0], {Name: "bob", Recipient: holders[2].Recipient}}
		s.people[1].identity = s.people[2].identity
		s.both(s.once)
		afterNewEscrow := s.backUp()
		s.loseNodes()

		review := func(backup string, keyOwner int) error {
			p, err := s.as(0).PlanSetup(t.Context(), operator.Setup{
				Nodes: s.setup.Nodes, From: &operator.Rebuild{Backup: backup},
				DKEK: &operator.DKEKSource{Escrow: own}, EscrowKeys: s.people[keyOwner].keys,
			})
			if err != nil {
				return err
			}
			return fmt.Errorf("%v %v", p.Lines, p.Steps)
		}
		wantText(t, review(first, 0), holders[1].Recipient)
		wantText(t, review(first, 1), "to another escrow key")
		wantText(t, review(afterNewEscrow, 0), "lists the current escrow holders")
		// Nothing authenticates the date in an escrow file.
		postdated, err := escrow.Parse(own)
		must(t, err)
		postdated.Time = time.Now().Add(time.Hour).UnixMilli()
		own, err = postdated.Encode()
		must(t, err)
		wantText(t, review(afterNewEscrow, 0), "lists the current escrow holders")

		path := filepath.Join(s.people[0].folder, "cluster.json")
		file, err := client.ReadClusterFile(path)
		must(t, err)
		id, err := trust.ParseClusterID(file.Cluster.ID)
		must(t, err)
		pin := func(number uint64, operators ...api.OperatorKey) {
			file.Operators = new(trust.OperatorSetToWire(trust.NewOperatorSet(id, number, 1, operators)))
			must(t, os.Remove(path))
			must(t, file.Write(path))
		}
		pin(1, people[0], people[2])
		wantText(t, review(first, 0), "does not match the operators in the cluster file")
		pin(9, people[0])
		wantText(t, review(first, 0), `set up with operator "bob"`)
		for _, m := range s.nodes {
			_, err := s.Socket(m).SetupPrepare(t.Context(), api.SetupPrepareRequest{Operators: people[:1], Approvals: 1})
			must(t, err)
		}
		wantText(t, review(first, 0), "bob has an escrow share but is not an operator")
		var refusal *hints.Error
		if !errors.As(review(first, 0), &refusal) || !strings.HasPrefix(refusal.Hint, "add alice.person to each") {
			t.Errorf("the hint does not begin with the files of the remaining operators: %#v", refusal)
		}
		pin(9, people[0], api.OperatorKey{Name: "bob", Public: people[2].Public})
		wantText(t, review(first, 0), "the operator key of bob was replaced")
		pin(9, people[0], people[1]) // the nodes were prepared without Bob, who would still get a share
		wantText(t, review(first, 0), "different operators from the former cluster: bob is left out")
		must(t, os.Remove(path))
		wantText(t, review(first, 0), "cannot verify the operators in the backup without a cluster file")
	})
}
