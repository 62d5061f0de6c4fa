package operatorcmd

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
)

// If one issuer has replaced its keys, a plan to restore has a row for each of its logins.
func TestAPlanWithARowForEveryClientCanBeRead(t *testing.T) {
	statement, err := fsm.EncodeRecoverStatement(&fsm.RecoverStatement{
		Cluster: dkek.ClusterID{1}, Incarnation: 2, Node: dkek.NodeID{1}, State: dkek.Hash{1},
		Index: 1, Term: 1, Time: 1, Restore: &fsm.RestoreTerms{Backup: dkek.Hash{1}},
	})
	if err != nil {
		t.Fatal(err)
	}
	login := &fsm.LoginBinding{Keys: slices.Repeat([][]byte{make([]byte, fsm.MaxLoginKeySize)}, fsm.MaxLoginKeys)}
	row := (&fsm.Client{Login: login, FirstLogin: login}).Encode()
	plan := node.RecoveryPlan{
		Format: 1, Kind: node.PlanRestore, Statement: statement,
		NarrowedClients: slices.Repeat([][]byte{row}, fsm.MaxClients),
	}
	content, err := plan.Encode()
	if err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), "plan.json")
	if err := os.WriteFile(path, content, 0o600); err != nil {
		t.Fatal(err)
	}
	read, _, err := ReadPlan(t.Context(), &cli.App{}, path)
	if err != nil || len(read.NarrowedClients) != fsm.MaxClients {
		t.Fatalf("a plan of %d bytes was not read: %v", len(content), err)
	}
}
