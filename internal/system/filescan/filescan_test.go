package filescan

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"math/rand"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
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

type files = map[string]string

func gzipped(content string) string {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	io.WriteString(w, content)
	w.Close()
	return b.String()
}

func zipped(t testing.TB, members files) string {
	var b bytes.Buffer
	w := zip.NewWriter(&b)
	for _, name := range slices.Sorted(maps.Keys(members)) {
		member, err := w.Create(name)
		must(t, err)
		io.WriteString(member, members[name])
	}
	must(t, w.Close())
	return b.String()
}

func tarred(t testing.TB, members files) string {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for _, name := range slices.Sorted(maps.Keys(members)) {
		must(t, w.WriteHeader(&tar.Header{Name: name, Size: int64(len(members[name])), Mode: 0o600}))
		io.WriteString(w, members[name])
	}
	must(t, w.Close())
	return b.String()
}

func TestFilesAreClassified(t *testing.T) {
	huge := files{"a": strings.Repeat("x", maxTarSize), "b": valid}
	for name, row := range map[string]struct {
		content string
		want    []Class
	}{
		"notes.txt":          {"text", nil},
		"a.backup.sha256":    {"0123", nil},
		"._a.backup":         {"attributes", nil},
		"log.gz":             {gzipped("text"), nil},
		"photos.zip":         {zipped(t, files{"a.jpg": "photo", "__MACOSX/._a.backup": ""}), nil},
		"source.tgz":         {gzipped(tarred(t, files{"main.go": "text"})), nil},
		".a.backup.Xy12":     {valid, []Class{Hidden}},
		"a.backup":           {"", []Class{Unreadable}},
		"a.backup.xz":        {"\xfd7zXZ\x00", []Class{Unreadable}},
		"cut.backup.gz":      {gzipped(valid)[:15], []Class{Unreadable}},
		"A.BACKUP":           {"", []Class{Suspect}},
		"a.backup.enc":       {"Salted__", []Class{Suspect}},
		"download":           {valid[:10], []Class{Suspect}},
		"a.backup.7z":        {"7z\xbc\xaf\x27\x1c", []Class{Suspect}},
		"database.backup.gz": {gzipped("PGDMP"), []Class{Suspect}},
		"cut.zip":            {zipped(t, files{"a": valid})[:50], []Class{Suspect}},
		"nested.zip":         {zipped(t, files{"a.gz": gzipped(valid)}), []Class{Suspect}},
		"huge.tgz":           {gzipped(tarred(t, huge)), []Class{Suspect}},
		"renamed":            {gzipped(valid), []Class{Packed}},
		"all.zip":            {zipped(t, files{"a": valid, "b.backup": "", "c": "text"}), []Class{Packed, Suspect}},
		"all.tar.gz":         {gzipped(tarred(t, files{"d/a": valid, "d/b": valid})), []Class{Packed, Packed}},
	} {
		dir := t.TempDir()
		must(t, os.WriteFile(filepath.Join(dir, name), []byte(row.content), 0o600))
		found, listSkipped := ReadDir(dir, Backup, parse)
		var got []Class
		for _, s := range listSkipped() {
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

func TestPrintedCommandsUnpackAndOverwriteNothing(t *testing.T) {
	const odd = "sub dir/-it's [1]*$(id).backup"
	for name, row := range map[string]struct{ content, filter, tool string }{
		"-a b.backup.gz": {gzipped(valid), "", "gzip"},
		"taken.gz":       {gzipped(valid), "", "gzip"},
		"gzip.backup":    {gzipped(valid), "", "gzip"},
		"a.backup.bz2":   {valid, "bzip2", "bzip2"},
		"a.backup.xz":    {valid, "xz", "xz"},
		"a.backup.zst":   {valid, "zstd", "zstd"},
		"xz.backup":      {valid, "xz", "xz"},
		"odd.zip":        {zipped(t, files{odd: valid}), "", "unzip"},
		"flag.zip":       {zipped(t, files{"-x": valid}), "", "unzip"},
		"windows.zip":    {zipped(t, files{"Sicherung M\x84rz/new.backup": valid}), "", "unzip"},
		"12:00.tar":      {tarred(t, files{odd: valid}), "", "tar"},
		"flag.tar.gz":    {gzipped(tarred(t, files{"-x": valid})), "", "tar"},
		"all.tar.bz2":    {tarred(t, files{"./taken": valid}), "bzip2", "bzip2"},
	} {
		t.Run(name, func(t *testing.T) {
			testtier.Programs(t, "sh", row.tool)
			t.Chdir(t.TempDir())
			content := []byte(row.content)
			if row.filter != "" {
				filter := exec.Command(row.filter, "-c")
				filter.Stdin = strings.NewReader(row.content)
				var err error
				content, err = filter.Output()
				must(t, err)
			}
			must(t, os.WriteFile(name, content, 0o600))
			must(t, os.WriteFile("taken", []byte("precious"), 0o600))

			_, listSkipped := ReadDir(".", Backup, parse)
			advice := fmt.Sprint(listSkipped()[0].Err)
			command := regexp.MustCompile(`unpack it first \((.*)\)$`).FindStringSubmatch(advice)[1]
			if output, err := exec.Command("sh", "-c", command).CombinedOutput(); err != nil {
				t.Fatalf("%s: %v: %s", command, err, output)
			}
			found, listSkipped := ReadDir(".", Backup, parse)
			blocks := func(s Skipped[string]) bool { return s.Class == Unreadable }
			if taken, _ := os.ReadFile("taken"); len(found) != 1 || string(taken) != "precious" || slices.ContainsFunc(listSkipped(), blocks) {
				t.Errorf("after %s: found %q, skipped %v, and the other file contains %q", command, found, listSkipped(), taken)
			}
		})
	}
}

func TestAdviceIfTheUnpackedNameIsTaken(t *testing.T) {
	for name, row := range map[string]struct{ content, want string }{
		"all.zip":    {zipped(t, files{"all.tar": valid}), "(unzip -jn all.zip -d all.tar.unpacked)"},
		"all.tar.xz": {"\xfd7zXZ\x00", "if all.tar is its content, move the compressed file"},
	} {
		t.Chdir(t.TempDir())
		must(t, os.WriteFile(name, []byte(row.content), 0o600))
		must(t, os.WriteFile("all.tar", nil, 0o600))
		_, listSkipped := ReadDir(".", Backup, parse)
		if advice := listSkipped()[0].Err.Error(); !strings.Contains(advice, row.want) {
			t.Errorf("want %q in %q", row.want, advice)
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
	found, listSkipped := ReadDir(".", Backup, prune)
	skipped := listSkipped()
	if len(found) != 1 || len(skipped) != 1 || skipped[0].Path != "latest" || !errors.Is(skipped[0].Err, fs.ErrNotExist) {
		t.Errorf("got %q, %v", found, skipped)
	}
}

func sampleArchives(t testing.TB) []string {
	members := files{"a": "text", "b.backup": valid}
	return []string{gzipped(valid), zipped(t, members), gzipped(tarred(t, members))}
}

// isReported reports whether a file with this name and content is either found or skipped.
func isReported(t *testing.T, dir, name string, content []byte) bool {
	must(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
	found, listSkipped := ReadDir(dir, Backup, parse)
	return len(found)+len(listSkipped()) > 0
}

func TestATruncatedArchiveIsReported(t *testing.T) {
	random, dir := rand.New(rand.NewSource(1)), t.TempDir()
	for _, archive := range sampleArchives(t) {
		for range 50 {
			size := 4 + random.Intn(len(archive)-4)
			if !isReported(t, dir, "download", []byte(archive[:size])) {
				t.Errorf("%d bytes of %q are ignored", size, archive)
			}
		}
	}
}

func FuzzReadDir(f *testing.F) {
	for _, archive := range sampleArchives(f) {
		f.Add([]byte(archive))
	}
	dir := f.TempDir()
	f.Fuzz(func(t *testing.T, content []byte) {
		if !isReported(t, dir, "a.backup.1", content) {
			t.Error("a file with the name of a backup is ignored")
		}
	})
}
