package filescan

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const valid = "KCBACKUP and a whole header"

func parse(path string, r io.Reader) (string, error) {
	content, _ := io.ReadAll(io.LimitReader(r, 100))
	if string(content) != valid {
		return "", fmt.Errorf("%s: no header", path)
	}
	return path, nil
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestFilesAreClassified(t *testing.T) {
	binary := strings.Repeat("\x01\xfe", headSize)
	for name, row := range map[string]struct {
		content string
		want    []Class
	}{
		"notes.txt":       {strings.Repeat("text ", headSize), nil},
		"utf-16.txt":      {"\xff\xfe" + strings.Repeat("t\x00", headSize), nil},
		"a.backup.sha256": {"0123", nil},
		"._a.backup":      {binary, nil},
		"alice":           {"KCESCROW" + binary, nil},
		"key.der":         {"\x30\x82" + binary, nil},
		"signature":       {binary[:512], nil},
		".a.backup.Xy12":  {valid, []Class{Hidden}},
		"a.backup":        {"", []Class{Suspect}},
		"A.BACKUP":        {"", []Class{Suspect}},
		"a.backup.xz":     {"\xfd7zXZ\x00", []Class{Suspect}},
		"a.backup.age":    {"-----BEGIN AGE ENCRYPTED FILE-----", []Class{Suspect}},
		"download":        {valid[:10], []Class{Suspect}},
		"renamed":         {"\x1f\x8b\x08" + binary, []Class{Opaque}},
		"all.tar":         {"a" + strings.Repeat("\x00", 511) + valid, []Class{Opaque}},
		"x.backup.pem":    {"key", nil},
		"x.backup.pub":    {"ssh-ed25519 AAAA", nil},
		"x.backup.asc":    {"-----BEGIN PGP SIGNATURE-----", nil},
		".a.backup.Ab34":  {"KCBACKUP" + binary, nil},
		"rsa.sig":         {strings.Repeat("Ab", headSize), nil},
		"y.backup.asc":    {"-----BEGIN PGP MESSAGE-----", []Class{Suspect}},
		"all.tar.age":     {"-----BEGIN AGE ENCRYPTED FILE-----\n" + strings.Repeat("Ab", headSize), []Class{Opaque}},
		"new.b64":         {strings.Repeat("S0NC\n", headSize), []Class{Opaque}},
		"bmw.tar":         {"BMW" + strings.Repeat("\x00", 509) + valid, []Class{Opaque}},
		".new.gz":         {"\x1f\x8b\x08" + binary, []Class{Opaque}},
		"encrypted":       {binary, []Class{Opaque}},
	} {
		dir := t.TempDir()
		must(t, os.WriteFile(filepath.Join(dir, name), []byte(row.content), 0o600))
		found, skipped := ReadDir(dir, Backup, parse)
		var got []Class
		for _, s := range skipped {
			got = append(got, s.Class)
			if !strings.Contains(s.Err.Error(), name) {
				t.Errorf("%s is not named in %q", name, s.Err)
			}
		}
		if found != nil || !slices.Equal(got, row.want) {
			t.Errorf("%s: found %q, skipped %v, want %v", name, found, got, row.want)
		}
	}
}

func TestReadDirIgnoresAPrunedFileButNotABrokenLink(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, name := range []string{"a.backup", "b.backup"} {
		must(t, os.WriteFile(name, nil, 0o600))
	}
	must(t, os.Symlink("unmounted", "latest"))
	prune := func(path string, _ io.Reader) (string, error) { return path, os.Remove("b.backup") }
	found, skipped := ReadDir(".", Backup, prune)
	if len(found) != 1 || len(skipped) != 1 || skipped[0].Path != "latest" || !errors.Is(skipped[0].Err, fs.ErrNotExist) {
		t.Errorf("got %q, %v", found, skipped)
	}
}

func TestUnreadableKeysAreOrdinary(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, name := range []string{"bob.key", "bob.pem", "bob.escrow", "download"} {
		must(t, os.WriteFile(name, nil, 0o600))
	}
	deny := func(path string, _ io.Reader) (string, error) {
		return "", &fs.PathError{Op: "open", Path: path, Err: fs.ErrPermission}
	}
	if _, skipped := ReadDir(".", Backup, deny); len(skipped) != 1 || skipped[0].Path != "download" {
		t.Errorf("got %v", skipped)
	}
}
