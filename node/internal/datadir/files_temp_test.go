package datadir

import (
	"os"
	"path/filepath"
	"testing"
)

func TestTempFileRemovalUsesLiteralPath(t *testing.T) {
	t.Chdir(t.TempDir())
	remains := map[string]bool{"d[1]/.a.new": false, "d[1]/shares/.a.new": false, "d[1]/a": true, "d1/.a.new": true}
	for name := range remains {
		if err := os.MkdirAll(filepath.Dir(name), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(name, nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	removeTempFiles("d[1]")
	for name, want := range remains {
		if _, err := os.Stat(name); (err == nil) != want {
			t.Errorf("%s: got %v, want it to remain: %t", name, err, want)
		}
	}
}
