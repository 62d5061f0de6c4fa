package keycmd

import (
	"os"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
)

func TestVerifyHintDoesNotRereadStdin(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := os.WriteFile("-", nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if flags := suggestVerifyFlags(t.Context(), signInput{path: "-"}, hsm.ECDSAP256, nil, nil); flags != "" {
		t.Errorf("suggested %q", flags)
	}
}
