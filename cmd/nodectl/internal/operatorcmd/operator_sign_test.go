package operatorcmd

import (
	"crypto/x509"
	"encoding/pem"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// signAs runs [SignPlan] with --yes on plan, and reports whether it wrote a signature.
func signAs(t *testing.T, signer *nodetest.Operator, plan node.RecoveryPlan) (signed bool, _ error) {
	t.Helper()
	dir := t.TempDir()
	path := func(name string) string { return filepath.Join(dir, name) }
	key, keyErr := x509.MarshalPKCS8PrivateKey(signer.Key)
	content, planErr := plan.Encode()
	if err := errors.Join(keyErr, planErr); err != nil {
		t.Fatal(err)
	}
	key = pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})
	for name, data := range map[string][]byte{"key": key, "plan.json": content} {
		if err := os.WriteFile(path(name), data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	environment := map[string]string{"NODECTL_CLUSTER": path("cluster.json")}
	a := &cli.App{
		Streams: cli.Streams{In: strings.NewReader(""), Out: io.Discard, Err: io.Discard},
		Getenv:  func(name string) string { return environment[name] }, Key: path("key"), Yes: true,
	}
	command := &cobra.Command{}
	command.SetContext(t.Context())
	err := SignPlan(a, command, path("plan.json"), path("plan.sig"))
	_, statErr := os.Stat(path("plan.sig"))
	return statErr == nil, err
}

// The proof is not signed, so a node could otherwise evade the comparison with the signer's files by omitting it.
func TestAPlanWithoutAValidProofIsNotSigned(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		view, otherProof := c.Leader().View(), nodetest.Start(t, 1).Leader().View().ProveCluster()
		cluster, _ := view.Cluster()
		proof := view.ProveCluster()
		for _, row := range []struct {
			name, kind string
			proof      []byte
			wantSigned bool
		}{
			{"valid", node.PlanRecover, proof, true},
			{"missing", node.PlanRecover, nil, false},
			{"truncated", node.PlanRecover, proof[:len(proof)-1], false},
			{"of another state", node.PlanRecover, otherProof, false},
			{"valid", node.PlanRestore, proof, true},
			{"missing", node.PlanRestore, nil, false},
			{"not needed", node.PlanLogKey, nil, true},
		} {
			statement := &fsm.RecoverStatement{
				Cluster: cluster.ID, Incarnation: 2, Node: c.Leader().ID(), State: view.Digest(),
				Index: 1, Term: 1, Time: 1,
			}
			switch row.kind {
			case node.PlanRestore:
				statement.Restore = &fsm.RestoreTerms{Backup: view.Digest()}
			case node.PlanLogKey:
				statement.LogKey = "log"
			}
			encoded, err := fsm.EncodeRecoverStatement(statement)
			if err != nil {
				t.Fatal(err)
			}
			plan := node.RecoveryPlan{Format: 1, Kind: row.kind, Statement: encoded, Proof: row.proof}
			signed, err := signAs(t, c.Operators[0], plan)
			if signed != row.wantSigned || (err == nil) != row.wantSigned {
				t.Errorf("%s plan, proof %s: signed is %t, error %v", row.kind, row.name, signed, err)
			}
		}
	})
}
