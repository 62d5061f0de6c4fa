package integration_test

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestServeReopensARestoredNode(t *testing.T) {
	t.Parallel()
	testtier.Long(t)
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	c := nodetest.Start(t, 1)
	m, operator, remote := c.Members[0], c.Operators[0], c.OperatorConfig(0).Client
	base, id, cluster := m.View(), m.ID(), m.Cluster()
	m.Close()
	check(node.Hold(m.Config))
	held, err := node.Open(t.Context(), m.Config)
	check(err)

	ctx, stop := context.WithCancel(t.Context())
	served := make(chan error)
	go func() {
		start := func(context.Context, *settings.Config, *slog.Logger) (daemon.Daemon, error) { return held, nil }
		served <- daemon.Serve(ctx, &settings.Config{}, slog.New(slog.DiscardHandler), start)
	}()
	defer func() {
		stop()
		check(<-served)
	}()

	evidence, err := remote.RestoreEvidence(ctx)
	check(err)
	now := time.Now().UnixMilli()
	first := fsm.FirstPosition(now, fsm.LogPosition{Index: evidence.Log.Index})
	state, err := base.StartIncarnation(fsm.IncarnationTerms{Time: now, Incarnation: first.Incarnation, Index: first.Index})
	check(err)
	statement, err := fsm.EncodeRestoreStatement(&fsm.RestoreStatement{
		Cluster: cluster, Incarnation: first.Incarnation, Index: first.Index, Term: first.Term,
		State: state.ContentHash(), Time: now, Expires: now + time.Hour.Milliseconds(),
		Nodes: []fsm.RestoreNode{{ID: id, Public: evidence.Public, LogIndex: evidence.Log.Index, LogTerm: evidence.Log.Term}},
	})
	check(err)
	signature, err := fsm.SignMessage(operator.Key, fsm.DomainRestore, statement)
	check(err)
	signed := api.SignedRestore{
		Statement: statement, Approvals: []api.Approval{{Operator: operator.Public().Fingerprint().String(), Signature: signature}},
	}
	_, err = remote.RestoreStage(ctx, api.RestoreStageRequest{SignedRestore: signed, State: state.Snapshot()})
	check(err)
	_, err = remote.RestoreSwitch(ctx, signed)
	check(err)
	c.Eventually("the reopened node is ready", func() bool {
		health, err := remote.HealthState(ctx)
		return err == nil && health.Ready
	})
}
