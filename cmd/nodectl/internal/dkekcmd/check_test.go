package dkekcmd

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek/escrow"
)

func TestTheCheckWarnsOfAnOutdatedEscrowFile(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	folder := t.TempDir()
	must(os.CopyFS(folder, os.DirFS("../../../../dkek/escrow/testdata")))
	t.Chdir(folder)
	must(os.Chmod("alice.key", 0o600))
	must(os.WriteFile("empty.escrow", nil, 0o600))
	content, err := os.ReadFile("alice.escrow")
	must(err)
	for name, row := range map[string]struct {
		later        int64
		kcv, cluster byte
		warns        bool
	}{
		"a newer DKEK":    {later: 1, kcv: 1, warns: true},
		"an older DKEK":   {later: -1, kcv: 1},
		"the same DKEK":   {later: 1},
		"another cluster": {later: 1, kcv: 1, cluster: 1},
	} {
		other, err := escrow.Parse(content)
		must(err)
		other.Time += row.later
		other.Sharing.Plan.KCV[0] += row.kcv
		other.Sharing.Plan.Cluster[0] += row.cluster
		encoded, err := other.Encode()
		must(err)
		must(os.WriteFile("alice-07070700.escrow", encoded, 0o600))

		var said strings.Builder
		c := dkekCheck(&cli.App{Streams: cli.Streams{Out: io.Discard, Err: &said}, Getenv: os.Getenv})
		c.SetArgs([]string{filepath.Join(folder, "alice.escrow"), "--identity", "alice.key"})
		must(c.ExecuteContext(t.Context()))
		if strings.Contains(said.String(), "alice-07070700.escrow") != row.warns {
			t.Errorf("beside a file of %s: %q", name, said.String())
		}
	}
}
