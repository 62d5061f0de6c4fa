package operatorcmd

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/escrowfile"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestASignerIsWarnedOfWhatAPlanUndoes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Operators: 2, Approvals: 1})
		view, file, dir := c.Leader().View(), c.OperatorConfig(0).Cluster, t.TempDir()
		cluster, _ := view.Cluster()
		statement, proof := &fsm.RecoverStatement{Cluster: cluster.ID, State: view.Digest()}, view.ProveCluster()
		check := func(file *client.ClusterFile, wantWarning string, wantCommands ...string) {
			t.Helper()
			var output strings.Builder
			a := &cli.App{Streams: cli.Streams{Err: &output}, Getenv: func(name string) string {
				return map[string]string{"NODECTL_CLUSTER": filepath.Join(dir, "cluster.json")}[name]
			}}
			commands, err := warnOfMissingChanges(t.Context(), a, statement, proof, file)
			if err != nil {
				t.Fatal(err)
			}
			warnings := output.String()
			if !strings.Contains(warnings, wantWarning) || (wantWarning == "") != (warnings == "") || !slices.Equal(commands, wantCommands) {
				t.Errorf("want %q and %q, got %q and %q", wantWarning, wantCommands, warnings, commands)
			}
		}
		writeEscrow := func(kcv dkek.KCV, time int64) {
			samples, skipped := escrowfile.List("../../../../dkek/escrow/testdata")
			if len(samples) == 0 {
				t.Fatal(skipped)
			}
			sample := samples[0]
			sample.Sharing.Plan.Cluster, sample.Sharing.Plan.KCV, sample.Time = cluster.ID, kcv, time
			content, err := sample.Encode()
			if err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(filepath.Join(dir, kcv.String()+".escrow"), content, 0o600); err != nil {
				t.Fatal(err)
			}
		}

		writeEscrow(dkek.KCV{1}, view.Time()-1000) // of a DKEK that the state has replaced
		check(file, "")
		kept, removed := cluster.Operators.Operators[0], cluster.Operators.Operators[1]
		check(nil, removed.Fingerprint().String())

		later := *file
		later.Operators = new(trust.OperatorSetToWire(
			fsm.OperatorSet{Cluster: cluster.ID, Number: 2, Approvals: 1, Operators: []fsm.Operator{kept}}))
		check(&later, "the key of "+removed.Name, "nodectl cluster refresh", "nodectl operator remove "+removed.Name+"")

		writeEscrow(dkek.KCV{2}, view.Time()+1000)
		check(file, "newer DKEK")
		statement.Restore = &fsm.RestoreTerms{KCV: dkek.KCV{2}} // a restore that carries the rekey over
		check(file, "")
	})
}
