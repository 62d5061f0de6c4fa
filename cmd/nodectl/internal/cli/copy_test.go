package cli

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"testing/fstest"
)

// renamed is a folder in which one file has disappeared when it is opened.
type renamed struct {
	files fs.FS
	gone  string
}

func (r renamed) Open(name string) (fs.File, error) {
	if name == r.gone {
		return nil, &fs.PathError{Op: "open", Path: name, Err: fs.ErrNotExist}
	}
	return r.files.Open(name)
}

func TestAFolderInUseIsCopied(t *testing.T) {
	files := fstest.MapFS{
		"members": {Data: []byte("m")}, ".members.X.new": {Data: []byte("n")}, "raft/log.db": {Data: []byte("l")},
		"raft/snapshots/1/state": {Data: []byte("s")},
	}
	for gone, kept := range map[string]int{"": 4, ".members.X.new": 3, "raft/snapshots/1": 3} {
		to := filepath.Join(t.TempDir(), "copy")
		if err := CopyLiveDir(to, renamed{files, gone}); err != nil {
			t.Errorf("without %q: %v", gone, err)
		}
		copied := 0
		for path, file := range files {
			content, err := os.ReadFile(filepath.Join(to, path))
			if err == nil && string(content) == string(file.Data) {
				copied++
			}
		}
		if copied != kept {
			t.Errorf("without %q: %d files are copied, want %d", gone, copied, kept)
		}
	}
	if err := CopyLiveDir(t.TempDir(), os.DirFS(filepath.Join(t.TempDir(), "none"))); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("a folder that is not there: %v", err)
	}
}
