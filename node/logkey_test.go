package node_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

func TestWhatWouldStopTheKeyOfALogIsRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startSealed(t)
		refused := func(what string, err error) {
			t.Helper()
			if !errors.Is(err, fsm.WrongState) || !strings.Contains(err.Error(), "for its Raft log") {
				t.Fatalf("%s: %v", what, err)
			}
		}
		_, err := clustertest.OpenKeyRule(t.Context(), g.leader().node, "log", 1, nil, node.CeremonyOptions{})
		refused("a rule for a key that the program uses", err)

		g.kill(g.members...)
		for _, p := range g.members {
			p.config.LogKeys = []string{"log"}
			g.start(p, true)
		}
		g.write("named")
		n := g.leader().node
		_, err = clustertest.OpenKeyRule(t.Context(), n, "log", 1, nil, node.CeremonyOptions{})
		refused("a rule", err)
		refused("disable", clustertest.ErrOf(n.Client().KeyDisable(t.Context(), api.KeyRequest{Key: "log"})))
		refused("delete", clustertest.ErrOf(n.Client().KeyDelete(t.Context(), api.KeyDeleteRequest{Key: "log@1"})))
	})
}

func TestAProgramWaitsForNoElectionBeforeItHasItsLog(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startSealed(t)
		g.kill(g.members...)
		g.opened = func(n *node.Node) {
			began := time.Now()
			if _, err := n.Client().KeyList(t.Context(), api.KeyListQuery{}); err != nil || time.Since(began) > 0 {
				t.Errorf("the list of keys took %v: %v", time.Since(began), err)
			}
		}
		for _, p := range g.members {
			g.start(p, true)
		}
	})
}

// A node that does not know the key of the log has accepted a rule for it, or has disabled it.
func TestApproversLetALogStartAgain(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, stop := range []string{"rule", "disable", "delete"} {
		synctest.Test(t, func(t *testing.T) {
			g, c := startSealedCluster(t)
			g.kill(g.members...)
			for _, p := range g.members {
				p.config.LogKeys = []string{"another"}
				g.start(p, true)
			}
			g.write("before")
			n, operator := g.leader().node, c.Operators[0]
			setRule := func(name string, approvals int) {
				t.Helper()
				opened, err := clustertest.OpenKeyRule(t.Context(), g.leader().node, name, approvals, nil, node.CeremonyOptions{})
				if err == nil {
					err = operator.Approve(t.Context(), g.leader().node, opened.ID)
				}
				if err != nil {
					t.Fatal(err)
				}
			}
			setRule("vault", 1)
			_, err := n.CreateKey(t.Context(), node.KeySpec{Name: "vault", Type: hsm.AES256})
			if err != nil {
				t.Fatal(err)
			}
			sealed, err := n.Encrypt(t.Context(), "vault", []byte("secret"), nil)
			if err != nil {
				t.Fatal(err)
			}
			switch stop {
			case "rule":
				setRule("log", 1)
			case "disable":
				clustertest.Must(t, clustertest.ErrOf(n.Client().KeyDisable(t.Context(), api.KeyRequest{Key: "log"})))
			case "delete":
				clustertest.Must(t, clustertest.ErrOf(n.Client().KeyDelete(t.Context(), api.KeyDeleteRequest{Key: "log"})))
			}
			virtualtime.Sleep(keyAge / 4)
			for _, p := range g.members {
				if err := p.node.KeepState(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			g.kill(g.members...)

			var plan *node.RecoveryPlan
			g.opened = func(n *node.Node) {
				if _, err := n.Decrypt(t.Context(), "log", sealed.Ciphertext, nil); err == nil || !strings.Contains(err.Error(), "PlanLogKey") {
					t.Fatalf("%s: the refusal does not name the way out: %v", stop, err)
				}
				if plan == nil {
					if plan, err = n.PlanLogKey("log", "locked out"); err != nil {
						t.Fatal(err)
					}
				}
				if n.PermitLogKey(plan, nil) == nil {
					t.Fatal("a plan counts without signatures")
				}
				if err := n.PermitLogKey(plan, clustertest.SignedBy(t, plan, operator)); err != nil {
					t.Fatal(err)
				}
				if _, err := n.Decrypt(t.Context(), "vault", sealed.Ciphertext, nil); err == nil {
					t.Fatal("the plan counts for another key")
				}
			}
			for _, p := range g.members {
				g.start(p, true)
			}
			g.write("permitted")
			switch stop {
			case "rule":
				setRule("log", 0)
			case "disable":
				clustertest.Must(t, clustertest.ErrOf(g.leader().node.Client().KeyEnable(t.Context(), api.KeyRequest{Key: "log"})))
			case "delete":
				clustertest.Must(t, clustertest.ErrOf(g.leader().node.Client().KeyUndelete(t.Context(), api.KeyRequest{Key: "log"})))
			}
			virtualtime.Sleep(2 * time.Minute) // until the state is kept
			g.kill(g.members...)
			g.opened = nil
			for _, p := range g.members {
				g.start(p, true)
			}
			g.write("as before")
		})
	}
}

// The policy lets no node use keys without a quorum, and the quorum needs the key.
func TestALogThatNeedsAKeyStartsWithoutStaleFor(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g, c := startSealedCluster(t)
		n, operator := g.leader().node, c.Operators[0]
		proposal := fsm.Proposal{Operators: []fsm.Operator{operator.Public()}, Approvals: 1, Policy: fsm.Policy{StaleFor: -1}}
		opened, err := clustertest.CeremoniesOf(n).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{})
		if err == nil {
			err = operator.Approve(t.Context(), n, opened.ID)
		}
		if err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(2 * time.Minute) // until the state is kept
		g.write("under the policy")
		g.kill(g.members...)
		for _, p := range g.members {
			g.start(p, true)
		}
		g.write("again")
	})
}
