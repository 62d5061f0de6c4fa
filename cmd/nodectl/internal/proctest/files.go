package proctest

import (
	"os"
	"path/filepath"
	"regexp"
	"testing"
)

// Stick returns a directory that is not on the machine's own disk, like a mounted USB stick.
func Stick(t testing.TB) string {
	t.Helper()
	dir, err := os.MkdirTemp("/dev/shm", "stick")
	if err != nil {
		t.Skipf("no second file system: %v", err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

var escrowFileName = regexp.MustCompile(`^(.+)-[0-9A-F]{16}-[0-9a-f]{8}\.escrow$`)

// ShortenEscrowNames renames the escrow files in dir to NAME.escrow, so that a test can name them in its commands.
// A person must not have two files there.
func ShortenEscrowNames(t testing.TB, dir string) {
	t.Helper()
	entries, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, entry := range entries {
		if name := entry.Name(); escrowFileName.MatchString(name) {
			short := escrowFileName.ReplaceAllString(name, "$1.escrow")
			if err := os.Rename(filepath.Join(dir, name), filepath.Join(dir, short)); err != nil {
				t.Fatal(err)
			}
		}
	}
}
