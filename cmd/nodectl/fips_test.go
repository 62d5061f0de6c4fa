package main

import (
	"crypto/fips140"
	"crypto/sha1"
	"errors"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/node"
)

// testdata/fips.txtar tests the commands.
func TestLibrariesNameFIPSOnlyAsTheCause(t *testing.T) {
	if !fips140.Enforced() {
		child := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), "GODEBUG=fips140=only")
		if out, err := child.CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
		return
	}
	_, nodeErr := node.Open(t.Context(), node.Config{})
	_, shareErr := keyblob.NewShareKey(t.Context(), secret.Take([]byte("password")), nil)
	_, escrowErr := new(escrow.File).Open()
	for what, err := range map[string]error{"node": nodeErr, "share file": shareErr, "escrow file": escrowErr} {
		if !errors.Is(err, fipsmode.ErrForbidden) {
			t.Errorf("%s: got %v", what, err)
		}
	}

	// The commands for certificates use SHA-1 without checking the mode first.
	var stderr strings.Builder
	app := &cli.App{Streams: cli.Streams{Err: &stderr}, Getenv: os.Getenv, Commands: func(_ *cli.App, root *cobra.Command) {
		root.AddCommand(&cobra.Command{Use: "hash", Run: func(c *cobra.Command, _ []string) { c.Println(sha1.Sum(nil)) }})
	}}
	if code := app.Run(t.Context(), []string{"hash"}); code != 1 || !strings.Contains(stderr.String(), fipsmode.Hint) {
		t.Errorf("exit code %d: %s", code, &stderr)
	}
}
