package nodecmd

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func TestTLSFilesAreWrittenInOrder(t *testing.T) {
	dir := t.TempDir()
	chain, key := filepath.Join(dir, "fullchain.pem"), filepath.Join(dir, "privkey.pem")
	unwritable := filepath.Join(dir, "unmade", "file") // sorts last, and stops the setup before it checks the machine
	for range 20 {
		var output strings.Builder
		s := setup{app: &cli.App{Streams: cli.Streams{Err: &output}}}
		s.tlsFiles = map[string][]byte{chain: {1}, key: {2}, unwritable: {3}}
		if err := s.writeTLSFilesAndCheck(t.Context(), sealPlan{}); err == nil {
			t.Fatal("wrote into a missing directory")
		}
		if want := "wrote " + chain + "\nwrote " + key + "\n"; output.String() != want {
			t.Fatalf("printed %q, want %q", output.String(), want)
		}
	}
}
