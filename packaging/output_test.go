package main

import (
	"os"
	"path/filepath"
	"testing"
)

func TestPackAllRemovesOnlyArtefacts(t *testing.T) {
	t.Setenv("PATH", "") // packAll fails before it compiles anything
	for name, removed := range map[string]bool{
		"SHA256SUMS": true, "keycustodian_1_amd64.deb": true, "keycustodian-1-linux-arm64.tar.gz": true,
		"notes.txt": false, "keycustodian.yaml": false, "other.deb": false,
	} {
		path := filepath.Join(t.TempDir(), name)
		if err := os.WriteFile(path, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		packErr := packAll(filepath.Dir(path))
		if _, err := os.Stat(path); (err != nil) != removed {
			t.Errorf("%s: got %v after %v, want removal: %t", name, err, packErr, removed)
		}
	}
}
