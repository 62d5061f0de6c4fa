package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// movedFolder copies the folder of a cluster that does not run. The copy starts with its own
// files, leaves those of the original alone, and does not run at the same time.
func movedFolder(t *testing.T, d *proctest.Dev) {
	place := t.TempDir()
	copied, moved := filepath.Join(place, "copy"), filepath.Join(place, "a+b")
	if err := cli.CopyLiveDir(copied, os.DirFS(d.Dir)); err != nil {
		t.Fatal(err)
	}
	before := contents(t, d.Dir)
	if out, code := d.Nodectl("run", "--config", filepath.Join(copied, "node-1/config.yaml")); code != 2 ||
		!strings.Contains(out, "been moved or copied") || !strings.Contains(out, "hint: correct the paths in the file") {
		t.Errorf("a node of the copy, before nodectl dev has started there: exit %d: %s", code, out)
	}
	c := proctest.StartDev(t, d.Program, copied)
	c.Must("key", "create", "made-in-the-copy", "--type", "ecdsa-p256")
	if out, err := exec.Command(d.Program, "dev", "--dir", d.Dir).CombinedOutput(); err == nil ||
		!strings.Contains(string(out), "one directory is a copy of the other") {
		t.Errorf("a folder whose copy runs: %v: %s", err, out)
	}
	c.Interrupt()
	if err := os.Rename(copied, moved); err != nil {
		t.Fatal(err)
	}
	m := proctest.StartDev(t, d.Program, moved)
	if out := m.Must("key", "list"); !strings.Contains(out, "made-in-the-copy") || !strings.Contains(out, "kept") {
		t.Errorf("keys are gone: %s", out)
	}
	m.Interrupt()
	after := contents(t, d.Dir)
	for name, content := range before {
		if after[name] != content {
			t.Errorf("%s of the original has changed", name)
		}
	}
}

// contents returns the content of all files in a folder.
func contents(t *testing.T, dir string) map[string]string {
	t.Helper()
	all := map[string]string{}
	if err := cli.WalkLiveDir(os.DirFS(dir), func(path string, content []byte) error {
		all[path] = string(content)
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	return all
}
