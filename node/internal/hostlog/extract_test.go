package hostlog

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func encodeToString(t testing.TB, s io.WriterTo) string {
	t.Helper()
	var out strings.Builder
	if _, err := s.WriteTo(&out); err != nil {
		t.Fatal(err)
	}
	return out.String()
}

func extractString(file string, offset int) (string, error) {
	var out strings.Builder
	_, err := ExtractBackup(&out, strings.NewReader(file), int64(offset))
	return out.String(), err
}

func TestExtractFindsTheSectionAnywhere(t *testing.T) {
	own := encodeToString(t, begunReplica(t, 2).Snapshot())
	want, err := extractString(own, -1)
	if err != nil {
		t.Fatal(err)
	}
	rows := make([]byte, 2*pieceSize)
	rand.NewChaCha8([32]byte{}).Read(rows)
	for at := pieceSize - 10; at < pieceSize+10; at++ { // across the edge of a search window
		if got, err := extractString(string(rows[:at])+own+string(rows[at:]), -1); err != nil || got != want {
			t.Errorf("section at %d: another result, error %v", at, err)
		}
	}
	planted := encodeToString(t, begunReplica(t, 9).Snapshot())
	if got, err := extractString(planted+own, len(planted)); err != nil || got != want {
		t.Errorf("with an offset: another result, error %v", err)
	}
	if _, err := extractString(own, 1); err == nil {
		t.Error("a wrong offset is accepted")
	}
	for size := range len(own) {
		if _, err := extractString(own[:size], -1); err == nil {
			t.Fatalf("the first %d bytes are accepted", size)
		}
	}
}

func TestExtractNamesTheCause(t *testing.T) {
	s := begunReplica(t, 2).Snapshot().(*section)
	own := encodeToString(t, s)
	for _, c := range []struct{ file, want string }{
		{"", "has no keycustodian section"},
		{"rows", "has no keycustodian section"},
		{own[:len(own)/2], "unexpected end of data"},
		{own[:len(own)-32] + strings.Repeat("x", 32), "checksum"},
		{own[:len(own)/2], "use another copy of the file, or another server's snapshot"},
		{"KCHOST\x00\x02", "has format 2"},
		{own + own, "has 2 keycustodian sections"},
		{own + own, "--offset"},
		{own + own[:20], fmt.Sprintf("%d (unreadable)", len(own))},
		{strings.Repeat(sectionMagic, 100_000) + own, "800000 (cluster "},
		{encodeToString(t, NewReplica().Snapshot()), "before the cluster was set up"},
		{encodeToString(t, &section{state: encodedState(nil)}), "had dropped log entries"},
		{encodeToString(t, &section{state: s.state, missed: []missedEntry{{3, nil}}}), "keys may be missing"},
	} {
		_, err := extractString(c.file, -1)
		if err == nil || !strings.Contains(err.Error(), c.want) || len(err.Error()) > 1000 {
			t.Errorf("got %.1000v, want %q", err, c.want)
		}
	}
}

func TestExtractReadsReleasedSections(t *testing.T) {
	paths, _ := filepath.Glob("../../../testdata/released/*/files/section")
	if len(paths) == 0 {
		t.Fatal("no released sections")
	}
	for _, path := range paths {
		content, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		b, err := ExtractBackup(io.Discard, bytes.NewReader(content), -1)
		if err != nil || b.Versions[fsm.Enabled] == 0 {
			t.Errorf("%s: %+v, %v", path, b, err)
		}
	}
}

// FuzzExtract checks that only a file with one section is accepted, and that the result never passes as signed.
func FuzzExtract(f *testing.F) {
	s := begunReplica(f, 2).Snapshot().(*section)
	f.Add("rows", encodeToString(f, s.state), uint16(0))
	f.Add(encodeToString(f, s), "state", uint16(40))
	f.Fuzz(func(t *testing.T, rows, state string, cut uint16) {
		file := rows + encodeToString(t, &section{state: encodedState(state)})
		file = file[:max(0, len(file)-int(cut))]
		backup, err := extractString(file, -1)
		if err != nil {
			return
		}
		if n := strings.Count(file, sectionMagic); n != 1 {
			t.Fatalf("a file with %d sections is accepted", n)
		}
		if _, err := fsm.VerifyBackup(strings.NewReader(backup)); !errors.Is(err, fsm.ErrUnsignedBackup) {
			t.Fatalf("got %v, want ErrUnsignedBackup", err)
		}
	})
}
