package userfile

import (
	"errors"
	"io/fs"
	"os"
	"testing"
)

func TestReadDirIgnoresAPrunedFileButNotABrokenLink(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, name := range []string{"a.backup", "b.backup"} {
		if err := os.WriteFile(name, nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Symlink("unmounted", "c.backup"); err != nil {
		t.Fatal(err)
	}
	prune := func(f *os.File) (string, error) { return f.Name(), os.Remove("b.backup") }
	found, unreadable := ReadDir(".", ".backup", prune)
	var pathErr *fs.PathError
	if len(found) != 1 || !errors.As(errors.Join(unreadable...), &pathErr) || pathErr.Path != "c.backup" {
		t.Errorf("got %q, %v", found, unreadable)
	}
}
