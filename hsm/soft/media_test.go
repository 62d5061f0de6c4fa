package soft

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
)

func TestFirstSyncIncludesDirectory(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "device")
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	d, _, err := openDisk(path)
	if err != nil {
		t.Fatal(err)
	}
	defer d.close()
	// The open file can still be synced after the move, but its former directory cannot.
	if err := os.Rename(dir, filepath.Join(t.TempDir(), "moved")); err != nil {
		t.Fatal(err)
	}
	if err := d.sync(); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("got %v, want a failed directory sync", err)
	}
}
