package datadir

import (
	"io"
	"os"
	"path/filepath"
	"testing"
)

func TestEraseOverwritesAFileWithoutOtherLinks(t *testing.T) {
	for _, hasLink := range []bool{false, true} {
		dir, want := Dir(t.TempDir()), "\x00\x00\x00\x00\x00\x00"
		if err := dir.Write("reseal", []byte("secret")); err != nil {
			t.Fatal(err)
		}
		if hasLink {
			want = "secret"
			if err := os.Link(dir.path("reseal"), filepath.Join(string(dir), "copy")); err != nil {
				t.Fatal(err)
			}
		}
		blocks, err := os.Open(dir.path("reseal"))
		if err != nil {
			t.Fatal(err)
		}
		defer blocks.Close()
		if err := dir.Erase(dir, "reseal"); err != nil {
			t.Fatal(err)
		}
		if left, err := io.ReadAll(blocks); err != nil || string(left) != want {
			t.Errorf("with another link: %v: the file has %q, %v", hasLink, left, err)
		}
	}
}
