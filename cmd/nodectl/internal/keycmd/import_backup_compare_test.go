package keycmd

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
)

func TestAnUnreadableBackupThatMayBeLaterStopsAnImport(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		must := func(_ any, err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		ctx, c := t.Context(), nodetest.Start(t, 1).OperatorConfig(0).Client
		backUp := func() (content []byte) {
			must(nil, c.ClusterBackup(ctx, func(r io.Reader) (err error) {
				content, err = io.ReadAll(r)
				return err
			}))
			return content
		}
		earlier := backUp()
		must(c.KeyCreate(ctx, api.KeyCreateRequest{Name: "k", Type: "aes-256"}))
		chosen := backUp()
		must(c.KeyDisable(ctx, api.KeyRequest{Key: "k"}))
		later := backUp()
		truncated := later[:len(later)-1]

		for _, row := range []struct {
			name    string
			files   map[string][]byte
			culprit string
		}{
			{"truncated", map[string][]byte{"b.backup": truncated}, "b.backup"},
			{"no header", map[string][]byte{"b.backup": later[:10]}, "b.backup"},
			{"earlier", map[string][]byte{"b.backup": earlier[:len(earlier)-1]}, ""},
			{"intact copy", map[string][]byte{"b.backup": truncated, "c.backup": later}, ""},
			{"being written", map[string][]byte{".b.backup.new": truncated}, ""},
			{"no backups", map[string][]byte{"notes": []byte("text"), "data": make([]byte, 999)}, ""},
		} {
			dir := t.TempDir()
			row.files["chosen.backup"] = chosen
			for name, content := range row.files {
				must(nil, os.WriteFile(filepath.Join(dir, name), content, 0o600))
			}
			backup, err := keybackup.Open(bytes.NewReader(chosen), keybackup.Options{})
			must(nil, err)
			a := &cli.App{Streams: cli.Streams{Err: io.Discard}}
			err = applyLaterRestrictions(ctx, a, backup, filepath.Join(dir, "chosen.backup"))
			if (err != nil) != (row.culprit != "") || (err != nil && !strings.Contains(err.Error(), row.culprit)) {
				t.Errorf("%s: got the error %v", row.name, err)
			}
		}
	})
}
