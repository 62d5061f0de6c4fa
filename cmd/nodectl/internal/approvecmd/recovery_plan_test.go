package approvecmd

import (
	"crypto/x509"
	"encoding/pem"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// signAs runs [signRecoveryPlan] with --yes on plan, and reports whether it wrote a signature.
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
	err := signRecoveryPlan(a, command, path("plan.json"), path("plan.sig"))
	_, statErr := os.Stat(path("plan.sig"))
	return statErr == nil, err
}

// Nodes still apply the statement of an older release's repair, so nobody must sign one.
func TestOnlyAPlanForALogKeyIsSigned(t *testing.T) {
	t.Parallel()
	for kind, statement := range map[string]*fsm.RecoverStatement{
		"recover":       {Incarnation: 2},
		"restore":       {Incarnation: 2, Restore: &fsm.RestoreTerms{}},
		node.PlanLogKey: {LogKey: "log"},
	} {
		encoded, err := fsm.EncodeRecoverStatement(statement)
		if err != nil {
			t.Fatal(err)
		}
		signed, err := signAs(t, nodetest.NewOperator("alice"), node.RecoveryPlan{Format: 1, Kind: kind, Statement: encoded})
		if want := kind == node.PlanLogKey; signed != want || (err == nil) != want {
			t.Errorf("%s plan: signed is %t, error %v", kind, signed, err)
		}
	}
}
