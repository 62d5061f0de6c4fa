package replog

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

func TestAStartDeletesHalfBuiltStores(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "raft")
	for _, path := range []string{dir, filepath.Join(dir+".new", "snapshots")} {
		if err := os.MkdirAll(path, 0o700); err != nil {
			t.Fatal(err)
		}
	}
	if err := RecoverInterruptedReplace(dir); err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(dir + ".new"); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the half-built stores remain: %v", err)
	}
	if _, err := os.Stat(dir); err != nil {
		t.Errorf("the current stores: %v", err)
	}
}
