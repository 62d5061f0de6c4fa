package backupfile_test

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
)

type transcript struct{ strings.Builder }

func (r *transcript) Infof(format string, args ...any) { fmt.Fprintf(r, format+"\n", args...) }

func (r *transcript) StartProgress(what string) func() { r.Infof("%s", what); return func() {} }

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// sampleBackups returns two successive backups of one cluster, one of another cluster, and the first cluster's ID.
func sampleBackups(t *testing.T) (older, newer, foreign, cluster string) {
	synctest.Test(t, func(t *testing.T) {
		backUp := func(c *nodetest.Cluster) string {
			time.Sleep(time.Second)
			path := filepath.Join(t.TempDir(), "backup")
			b, err := operator.New(c.OperatorConfig(0)).Backup(t.Context(), path)
			must(t, err)
			content, err := os.ReadFile(path)
			must(t, err)
			cluster = cmp.Or(cluster, b.Cluster.String())
			return string(content)
		}
		c := nodetest.Start(t, 1)
		older = backUp(c)
		_, err := c.Client().KeyCreate(t.Context(), api.KeyCreateRequest{Name: "orders", Type: "aes-256"})
		must(t, err)
		newer, foreign = backUp(c), backUp(nodetest.Start(t, 1))
	})
	return older, newer, foreign, cluster
}

// edited returns a backup with another statement, and therefore with an invalid signature.
func edited(t *testing.T, backup string, edit func(*fsm.BackupStatement)) string {
	statement, err := fsm.PeekBackup(strings.NewReader(backup))
	must(t, err)
	before, err := cbor.Marshal(statement)
	must(t, err)
	edit(&statement)
	after, err := cbor.Marshal(statement)
	must(t, err)
	return strings.Replace(backup, string(before), string(after), 1)
}

func TestPickBackup(t *testing.T) {
	older, newer, foreign, cluster := sampleBackups(t)
	diverged := edited(t, older, func(s *fsm.BackupStatement) { s.Time += time.Hour.Milliseconds() })
	skewed := edited(t, older, func(s *fsm.BackupStatement) { s.Time += time.Minute.Milliseconds() })
	restored := edited(t, older, func(s *fsm.BackupStatement) { s.Incarnation++ })
	isB := func(f backupfile.File) bool { return f.Path == "b" }
	type files = map[string]string
	hundreds := files{"150b": newer}
	for i := range 300 {
		hundreds[fmt.Sprint(i)] = older
	}
	for name, row := range map[string]struct {
		files         files
		query         backupfile.Query
		want, refusal string
	}{
		"by content":        {files: files{"a.backup": older, "m": newer, "z.backup": older}, want: "m"},
		"other files":       {files: files{"a": older, ".b.new": newer[:999], "a.backup.sha256": "1", "log.gz": "\x1f\x8b"}, want: "a"},
		"hundreds":          {files: hundreds, want: "150b"},
		"line end":          {files: files{"a": older, "b": newer + "\r\n"}, want: "b"},
		"clock skew":        {files: files{"a": skewed, "b": newer}, want: "b"},
		"damaged older":     {files: files{"a": older[:999], "b": newer}, want: "b"},
		"known cluster":     {files: files{"a": foreign, "b": older}, query: backupfile.Query{Cluster: cluster}, want: "b"},
		"match":             {files: files{"a": newer, "b": older}, query: backupfile.Query{Match: isB}, want: "b"},
		"damaged newest":    {files: files{"a": older, "b": newer[:999]}, refusal: "b: fsm: read backup"},
		"incarnation first": {files: files{"a": newer, "b": restored}, refusal: "b: fsm: read backup"},
		"empty file":        {files: files{"a": older, "b.backup": ""}, refusal: "b.backup: "},
		"compressed":        {files: files{"a": older, "b c.backup.xz": "\xfd7zXZ\x00"}, refusal: "b c.backup.xz: "},
		"two unreadable":    {files: files{"a": older, "b": gzipped(newer), "c": gzipped(older)}, refusal: "; c cannot be read"},
		"two clusters":      {files: files{"a": foreign, "b": older}, refusal: "several clusters"},
		"two histories":     {files: files{"a": diverged, "b": newer}, refusal: "diverged copies"},
		"empty":             {refusal: "no usable backup"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Chdir(t.TempDir())
			for name, content := range row.files {
				must(t, os.WriteFile(name, []byte(content), 0o600))
			}
			var out transcript
			got, err := backupfile.SelectNewest(t.Context(), &out, ".", row.query)
			if got != row.want || !strings.Contains(fmt.Sprint(err), row.refusal) {
				t.Fatalf("got %q, %v", got, err)
			} else if err == nil && !strings.Contains(out.String(), "using the backup "+got) {
				t.Errorf("the choice is not reported: %s", &out)
			}
			if strings.Count(out.String(), "verifying") > 1 && row.files["a"] != foreign && row.files["a"] != diverged {
				t.Errorf("more than one file of the cluster was verified: %s", &out)
			}
		})
	}
}

func gzipped(content string) string {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	w.Write([]byte(content))
	w.Close()
	return b.String()
}

func TestOnlyAFileThatMayBeNewerIsMentioned(t *testing.T) {
	older, newer, foreign, cluster := sampleBackups(t)
	earlierForeign := edited(t, foreign, func(s *fsm.BackupStatement) { s.Time -= time.Hour.Milliseconds() })
	laterForeign := edited(t, foreign, func(s *fsm.BackupStatement) { s.Time += time.Hour.Milliseconds() })
	own := backupfile.Query{Cluster: cluster}
	const ignored, warning, refusal = "ignored", "warning", "refusal"
	for _, row := range []struct {
		intact, name, content string
		query                 backupfile.Query
		want                  string
	}{
		{newer, "old.backup.gz", gzipped(older), own, refusal},
		{newer, ".old.backup", older, own, ignored},
		{newer, "alice", "KCESCROW" + gzipped(older), own, ignored},
		{older, "new.backup.enc", "Salted__", own, refusal},
		{older, "new.backup.part", newer[:100], own, refusal},
		{older, "download", newer[:100], own, refusal},
		{older, "backups.tar.xz", "\xfd7zXZ\x00" + gzipped(newer), own, refusal},
		{older, ".new.backup", newer, own, refusal},
		{older, "backups/new.backup", newer, own, refusal},
		{newer, "archive/old.backup", older, own, ignored},
		{newer, "copy.backup", newer[:999], own, warning},
		{newer, "foreign.backup", earlierForeign[:999], own, warning},
		{newer, "ambiguous.backup", earlierForeign[:999], backupfile.Query{}, refusal},
		{newer, "successor.backup", laterForeign[:999], own, refusal},
		{older, "new.gz", gzipped(newer), own, refusal},
	} {
		t.Run(row.name, func(t *testing.T) {
			t.Chdir(t.TempDir())
			must(t, os.WriteFile("intact", []byte(row.intact), 0o600))
			must(t, os.MkdirAll(filepath.Dir(row.name), 0o700))
			must(t, os.WriteFile(row.name, []byte(row.content), 0o600))
			var out transcript
			path, err := backupfile.SelectNewest(t.Context(), &out, ".", row.query)
			got := ignored
			if strings.Contains(fmt.Sprint(err), row.name) {
				got = refusal
			} else if path != "intact" {
				t.Fatalf("got %q, %v", path, err)
			} else if strings.Contains(out.String(), row.name) {
				got = warning
			}
			if got != row.want {
				t.Errorf("got %s, want %s: %v\n%s", got, row.want, err, &out)
			}
		})
	}
}

func TestOnlyLineEndsMayFollowABackup(t *testing.T) {
	_, backup, _, _ := sampleBackups(t)
	path, busy := filepath.Join(t.TempDir(), "backup"), new(transcript).StartProgress
	for suffix, want := range map[string]string{"\n": "<nil>", "\r\n": "<nil>", "\nx": "extra bytes", backup: "extra bytes"} {
		must(t, os.WriteFile(path, []byte(backup+suffix), 0o600))
		_, verifyErr := backupfile.Verify(t.Context(), busy, path, path)
		_, closeFile, openErr := backupfile.Open(t.Context(), busy, path, func(file io.ReaderAt) (*fsm.Backup, error) {
			return fsm.ReadBackup(io.NewSectionReader(file, 0, math.MaxInt64))
		})
		if openErr == nil {
			closeFile()
		}
		if strings.Count(fmt.Sprint(verifyErr, openErr), want) != 2 {
			t.Errorf("with %.8q: %v, %v", suffix, verifyErr, openErr)
		}
	}
}

// A backup that is behind in the log but dated later is a reason to refuse the directory only if its history differs.
func TestAWrongClockIsNoDivergence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, disk, image := t.TempDir(), t.TempDir(), t.TempDir()
		var offset atomic.Int64
		now := func(int) time.Time { return time.Now().Add(time.Duration(offset.Load())) }
		c := nodetest.StartWith(t, 1, nodetest.Options{Dir: disk, Now: now})
		m := c.Members[0]
		const year = 365 * 24 * time.Hour
		backUp := func(name string, clockError time.Duration) {
			c.Client()
			offset.Store(int64(clockError))
			time.Sleep(time.Minute)
			must(t, c.Socket(m).ClusterBackup(t.Context(), func(r io.Reader) error {
				content, err := io.ReadAll(r)
				must(t, err)
				return os.WriteFile(filepath.Join(dir, name), content, 0o600)
			}))
			offset.Store(0)
			time.Sleep(time.Minute)
		}
		backUp("ahead", 10*year)
		m.Close()
		must(t, os.CopyFS(image, os.DirFS(disk)))
		m.Start()
		backUp("right", 0)
		c.Client()
		c.Client()
		backUp("behind", -20*year)
		path, err := backupfile.SelectNewest(t.Context(), new(transcript), dir, backupfile.Query{})
		if filepath.Base(path) != "behind" {
			t.Errorf("got %q, %v", path, err)
		}

		m.Close()
		must(t, os.RemoveAll(disk))
		must(t, os.Rename(image, disk))
		m.Start()
		must(t, os.Remove(filepath.Join(dir, "right")))
		backUp("reverted", time.Hour)
		if _, err := backupfile.SelectNewest(t.Context(), new(transcript), dir, backupfile.Query{}); !strings.Contains(fmt.Sprint(err), "diverged copies") {
			t.Errorf("with a backup of another history: %v", err)
		}
	})
}
