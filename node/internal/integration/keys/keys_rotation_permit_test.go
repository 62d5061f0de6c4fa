package keys_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// startTeam starts a node at the given command version, with the key k, and with two operators who must both approve.
func startTeam(t *testing.T, version uint64) (*clustertest.Fixture, *nodetest.Member) {
	options := heldAt(version)
	options.Operators, options.Approvals = 2, 2
	f := clustertest.Start(t, 1, options)
	f.Create(f.Leader(), "k", hsm.ECDSAP256)
	return f, f.Leader()
}

func TestNoClientRotatesADisabledKey(t *testing.T) {
	t.Parallel()
	for _, version := range []uint64{fsm.KeyPermitsSince - 1, fsm.CommandVersion} {
		synctest.Test(t, func(t *testing.T) {
			f, m := startTeam(t, version)
			job := f.Client()
			clustertest.Call(f.Cluster, m, api.KeyDisable, api.KeyRequest{Key: "k"}, nil)
			_, err := job.KeyRotate(t.Context(), api.KeyRequest{Key: "k"})
			wantErrorWith(t, err, "nodectl key enable k@1")
			_, err = m.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"})
			wantErrorWith(t, err, "nodectl key enable k@1")
			clustertest.Call(f.Cluster, m, api.KeyRotate, api.KeyRequest{Key: "k"}, nil)
		})
	}
}

func TestRotationsAndDeletionsNeedApprovals(t *testing.T) {
	t.Parallel()
	for _, version := range []uint64{fsm.KeyPermitsSince - 1, fsm.CommandVersion} {
		synctest.Test(t, func(t *testing.T) {
			f, m := startTeam(t, version)
			ctx, job, alice := t.Context(), f.Client(), clustertest.Dial(f.Cluster, f.Operators[0], m)
			f.Create(m, "idle", hsm.ECDSAP256)
			for _, name := range []string{"k", "new"} {
				rule, err := clustertest.OpenKeyRule(ctx, m.Node, name, 2, nil, node.CeremonyOptions{})
				clustertest.Must(t, err)
				f.Approve(rule.ID, 2)
			}
			cluster, _ := m.View().Cluster()
			proposal := fsm.Proposal{Operators: cluster.Operators.Operators, Approvals: 2, Policy: fsm.Policy{DualControl: true}}
			govern, err := clustertest.CeremoniesOf(m.Node).OpenOperatorChange(ctx, proposal, node.CeremonyOptions{})
			clustertest.Must(t, err)
			f.Approve(govern.ID, 2)
			_, err = alice.KeyDisable(ctx, api.KeyRequest{Key: "idle"})
			clustertest.Must(t, err)

			for _, way := range []struct {
				name string
				do   func() error
			}{
				{"client", func() error { _, err := job.KeyRotate(ctx, api.KeyRequest{Key: "k"}); return err }},
				{"operator", func() error { _, err := alice.KeyRotate(ctx, api.KeyRequest{Key: "k"}); return err }},
				{"host program", func() error { _, err := m.Client().KeyRotate(ctx, api.KeyRequest{Key: "k"}); return err }},
				{"schedule", func() error {
					return clustertest.ErrOf(m.Client().KeySchedule(ctx, api.KeyScheduleRequest{Key: "k", RotateEverySeconds: 3600}))
				}},
				{"new key with a schedule", func() error {
					_, err := m.CreateKey(ctx, node.KeySpec{Name: "new", Type: hsm.AES256, RotateEvery: time.Hour})
					return err
				}},
				{"deletion", func() error { _, err := alice.KeyDelete(ctx, api.KeyDeleteRequest{Key: "idle"}); return err }},
			} {
				if version < fsm.KeyPermitsSince {
					wantErrorWith(t, way.do(), "nodectl cluster upgrade")
					continue
				}
				id := clustertest.PendingCeremony(f.Cluster, way.do())
				f.Approve(id, 1)
				if again := clustertest.PendingCeremony(f.Cluster, way.do()); again != id {
					t.Fatalf("%s: the repeated request has another ceremony", way.name)
				}
				f.Approve(id, 2)
				if err := way.do(); err != nil {
					t.Fatalf("%s: with both approvals: %v", way.name, err)
				}
			}
			clustertest.Must(t, clustertest.ErrOf(m.Client().KeySchedule(ctx, api.KeyScheduleRequest{Key: "k"})))
		})
	}
}

func TestNoRuleIsStricterThanThePolicy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Operators: 3})
		m, ctx := f.Leader(), t.Context()
		setRule := func(name string, approvals, signers int) error {
			opened, err := clustertest.OpenKeyRule(ctx, m.Node, name, approvals, nil, node.CeremonyOptions{})
			if err == nil {
				f.Approve(opened.ID, signers)
			}
			return err
		}
		setPolicy := func(approvals, signers int) error {
			cluster, _ := m.View().Cluster()
			opened, err := clustertest.CeremoniesOf(m.Node).OpenOperatorChange(ctx,
				fsm.Proposal{Operators: cluster.Operators.Operators, Approvals: approvals}, node.CeremonyOptions{})
			if err == nil {
				f.Approve(opened.ID, signers)
			}
			return err
		}
		wantErrorWith(t, setRule("k", 2, 1), "with --approvals 1, or first run nodectl operator policy --approvals 2")
		clustertest.Must(t, setPolicy(2, 1))
		clustertest.Must(t, setRule("k", 2, 2))
		wantErrorWith(t, setPolicy(1, 2), "nodectl key rule set k --approvals 1")
		clustertest.Must(t, setRule("k", 1, 2))
		clustertest.Must(t, setPolicy(1, 2))

		// A stricter rule from an older release can be renewed, but not tightened.
		f.Approve(clustertest.OpenStricterRule(f.Cluster, "old", 2), 1)
		clustertest.Must(t, setRule("old", 2, 2))
		if err := setRule("old", 3, 2); !errors.Is(err, fsm.WrongState) {
			t.Errorf("a tighter rule: %v", err)
		}
	})
}
