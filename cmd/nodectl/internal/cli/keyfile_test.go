package cli_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
)

func FuzzKeyFiles(f *testing.F) {
	private, public, _, err := cli.GenerateKey(f.Context(), "alice", nil)
	if err != nil {
		f.Fatal(err)
	}
	f.Add(private)
	f.Add(public)
	f.Fuzz(func(t *testing.T, content []byte) {
		if signer, err := client.ParseKey(content); err == nil && signer == nil {
			t.Error("no key and no error")
		}
		if _, spki, err := callerkey.ParsePublic(content); err == nil && len(spki) == 0 {
			t.Error("no public key and no error")
		}
	})
}
