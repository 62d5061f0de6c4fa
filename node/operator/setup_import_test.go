package operator_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// startAgain replaces the nodes, and removes the cluster files, so that the next set-up creates another cluster.
func (s *lostSite) startAgain() {
	s.loseNodes()
	for _, f := range s.people[:2] {
		must(s.T, os.Remove(filepath.Join(f.folder, "cluster.json")))
	}
}

func TestASetupAcceptsOnlyTheFilesOfItsEscrow(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, original *lostSite) {
		s := original.loseToNewCluster().finish() // creates a second escrow of the same DKEK
		s.startAgain()
		s.setup.DKEK = &operator.DKEKSource{EscrowPath: s.people[0].folder}
		enter := func(i int, dir string) error {
			op := operator.New(operator.Config{Client: s.Socket(s.nodes[i])})
			file := operator.EscrowFile{Name: dir, Identities: s.people[i].keys}
			_, err := op.EnterEscrowFiles(t.Context(), fsm.CeremonyCreate, []string{"alice", "bob"}, file)
			return err
		}
		var operators sync.WaitGroup
		defer operators.Wait()
		operators.Go(func() { s.both(s.once) })
		s.Eventually("the node accepts Alice's file", func() bool { return enter(0, s.people[0].folder) == nil })
		s.Eventually("Bob's older file is refused", func() bool {
			return strings.Contains(fmt.Sprint(enter(1, original.people[1].folder)), "a different escrow of this DKEK")
		})
		must(t, enter(1, s.people[1].folder))
	})
}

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

func TestASetupSignsNoOtherImport(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		const dkekStep = 4 // after init and two joins
		s.startAgain()
		s.both(s.until(dkekStep - 1))
		info, err := s.escrowOf(0).Check(t.Context())
		must(t, err)
		at := []api.ImportPart{{Node: s.nodes[0].Name, Files: 1}, {Node: s.nodes[1].Name, Files: 1}}
		for want, q := range map[string]api.ImportDKEKRequest{
			"check value": {At: at, KCV: "0123456789ABCDEF"}, "share files at": {At: at[:1], KCV: info.KCV},
		} {
			wantText(t, s.askBob(dkekStep, func(op *operator.Operator, terms api.CeremonyTerms) (api.Ceremony, error) {
				q.CeremonyTerms, q.Threshold = terms, 2
				return op.ImportDKEK(t.Context(), q)
			}), want)
		}
	})
}
