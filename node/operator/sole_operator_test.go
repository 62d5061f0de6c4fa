package operator_test

import (
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// soleSite has three prepared nodes whose only operator is alice.
type soleSite struct {
	*lostSite
	team operator.Setup // has all three people
}

func inSoleSite(t *testing.T, test func(*testing.T, *soleSite)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &soleSite{lostSite: &lostSite{site: newSite(t, nodetest.Options{}), escrows: map[string][]byte{}}}
		s.team = s.setup
		s.setup.People, s.setup.Escrow = s.team.People[:1], s.team.Escrow[:1]
		s.prepareAll(s.setup.People)
		test(t, s)
	})
}

func (s *soleSite) prepareAll(operators []api.OperatorKey) {
	s.operators = operators
	for _, m := range s.nodes {
		s.prepare(m, 1)
	}
}

func (s *soleSite) setUp() {
	must(s.T, s.once(s.T.Context(), s.people[0]))
	var err error
	s.escrows["alice"], err = os.ReadFile(escrowPath(s.people[0].folder, "alice"))
	must(s.T, err)
}

func (s *soleSite) addColleagues() {
	op, ctx := s.as(0), s.T.Context()
	_, err := op.Govern(ctx, api.GovernRequest{Add: s.team.People[1:], Approvals: 1})
	must(s.T, err)
}

func (s *soleSite) status() api.Status {
	virtualtime.Sleep(10 * time.Second)
	status, err := s.as(0).Client().ClusterStatus(s.T.Context())
	must(s.T, err)
	return status
}

func (s *soleSite) wantOldEscrowWarning(want bool) {
	s.T.Helper()
	warnings := s.status().Warnings
	isAboutEscrow := func(text string) bool {
		return strings.HasPrefix(text, "alice alone can still recover") && strings.Contains(text, "replace the DKEK")
	}
	if slices.ContainsFunc(warnings, isAboutEscrow) != want {
		s.T.Errorf("want a warning about the old escrow: %v, got %q", want, warnings)
	}
}

// change carries out q as alice.
func (s *soleSite) change(q clusterChange) error {
	alice := s.people[0]
	return carryOutChange(s.T.Context(), s.as(0), q, operator.PlanOptions{Folder: alice.folder, EscrowKeys: alice.keys})
}

func (s *soleSite) rekey(people []api.EscrowPerson) error {
	return s.change(clusterChange{Rekey: true, Escrow: people})
}

func TestPlansGrowOneNodeToThreeAndBack(t *testing.T) {
	testtier.Long(t)
	inSoleSite(t, func(t *testing.T, s *soleSite) {
		others := s.setup.Nodes[1:]
		s.setup.Nodes = s.setup.Nodes[:1]
		s.setUp()
		change := func(q operator.ClusterChange, wantMembers, wantThreshold int) {
			t.Helper()
			must(t, s.change(q))
			if st := s.status(); len(st.Members) != wantMembers || st.DKEK.Threshold != wantThreshold {
				t.Fatalf("%d members, threshold %d", len(st.Members), st.DKEK.Threshold)
			}
		}
		change(operator.ClusterChange{Add: others}, 3, 2)
		change(operator.ClusterChange{Remove: []string{s.nodes[1].Name, s.nodes[2].Name}, Threshold: 1}, 1, 1)
	})
}

func TestColleaguesJoinASoleOperator(t *testing.T) {
	inSoleSite(t, func(t *testing.T, s *soleSite) {
		s.setUp()
		_, err := s.as(0).Client().KeyCreate(t.Context(), api.KeyCreateRequest{Name: "k", Type: "ed25519"})
		must(t, err)
		status := s.status()
		if status.DKEK.Origin != "dealt" || strings.Contains(strings.Join(status.Warnings, "\n"), "operator") {
			t.Errorf("origin %s, warnings %q", status.DKEK.Origin, status.Warnings)
		}

		s.addColleagues()
		s.wantOldEscrowWarning(true)
		_, err = s.as(0).Escrow(t.Context(), api.EscrowRequest{Threshold: 1, People: s.setup.Escrow})
		wantText(t, err, "at least two people")
		wantText(t, s.rekey(s.setup.Escrow), "at least two people")

		must(t, s.rekey(s.team.Escrow))
		s.wantOldEscrowWarning(false)
		if e := s.status().DKEK.Escrow; e.Threshold != 2 {
			t.Errorf("the new escrow is %+v, want a majority of three", e)
		}
	})
}

func TestASoleOperatorRekeysToAnEscrowOfOne(t *testing.T) {
	inSoleSite(t, func(t *testing.T, s *soleSite) {
		s.setup.Escrow = s.team.Escrow // any 2 of 3
		s.setUp()
		must(t, s.rekey(s.team.Escrow[:1]))
		if e := s.status().DKEK.Escrow; e.Threshold != 1 {
			t.Errorf("the new escrow is %+v, want one person", e)
		}
	})
}

func TestAnEscrowOfOneStartsANewClusterForATeam(t *testing.T) {
	inSoleSite(t, func(t *testing.T, s *soleSite) {
		s.setUp()
		s.addColleagues()
		s.status()
		s.setup.People = s.team.People
		next := s.loseToNewCluster()
		next.operators = s.team.People
		for _, m := range next.nodes {
			next.prepare(m, 1)
		}
		next.setup.People = s.team.People[:1]
		_, err := next.plan()
		wantText(t, err, "whose .person file you did not pass")
		next.setup.People = s.team.People
		_, err = next.plan()
		wantText(t, err, "at least two people")

		next.setup.Escrow = s.team.Escrow
		must(t, next.restoreOnce(t.Context(), next.people[0]))
		s.lostSite = next.lostSite
		s.wantOldEscrowWarning(true)
	})
}
