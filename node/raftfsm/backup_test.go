package raftfsm_test

import (
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/raftfsm"
)

// snapshotFiles returns the files in which a raft.FileSnapshotStore stores the server's current state.
func (s *server) snapshotFiles() (metaJSON, state []byte) {
	t, dir := s.t, s.t.TempDir()
	future := s.raft.Snapshot()
	must(t, future.Error())
	meta, content, err := future.Open()
	must(t, err)
	files, err := raft.NewFileSnapshotStore(dir, 1, io.Discard)
	must(t, err)
	_, transport := raft.NewInmemTransport("")
	sink, err := files.Create(meta.Version, meta.Index, meta.Term, meta.Configuration, 1, transport)
	must(t, err)
	_, err = io.Copy(sink, content)
	must(t, err)
	must(t, sink.Close())
	metaJSON, err = os.ReadFile(filepath.Join(dir, "snapshots", sink.ID(), "meta.json"))
	must(t, err)
	state, err = os.ReadFile(filepath.Join(dir, "snapshots", sink.ID(), "state.bin"))
	must(t, err)
	return metaJSON, state
}

func TestRaftsSnapshotFilesAreABackup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		a.put("row", "old")
		file := slices.Concat(a.snapshotFiles())
		a.put("row", "new")
		damaged := [][]byte{slices.Concat(file, file)}
		for i := len(file) - 1; i > bytes.IndexByte(file, '\n'); i -= 23 {
			flipped := bytes.Clone(file)
			flipped[i] ^= 1
			damaged = append(damaged, flipped, file[:i])
		}
		for i, file := range damaged {
			if err := a.LoadBackup(t.Context(), bytes.NewReader(file)); !errors.Is(err, raftfsm.ErrDamaged) {
				t.Fatalf("damaged file %d: %v", i, err)
			}
		}
		a.expect("row", "new")
		must(t, a.LoadBackup(t.Context(), bytes.NewReader(file)))
		a.expect("row", "old")
		a.put("row", "new")
		must(t, a.RestoreBackup(t.Context(), bytes.NewReader(file)))
		a.expect("row", "old")
	})
}

func TestARefusedBackupsErrorNamesTheRemedy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		_, state := a.snapshotFiles()
		var compressed bytes.Buffer
		w := gzip.NewWriter(&compressed)
		must(t, a.Backup(t.Context(), w))
		must(t, w.Close())
		for want, err := range map[string]error{
			"cat meta.json state.bin": a.LoadBackup(t.Context(), bytes.NewReader(state)),
			"unpack it first":         a.LoadBackup(t.Context(), &compressed),
			"use LoadBackup":          a.RestoreBackup(t.Context(), startServers(t, 1)[0].backup()),
		} {
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want %q", err, want)
			}
		}
	})
}

func TestARestoreThatKeepsTheNodesEntriesNeedsNoOperators(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		a.put("row", "old")
		a.expect("row", "old")
		backup := a.backup()
		a.put("row", "new")
		must(t, a.RestoreBackup(t.Context(), backup))
		a.expect("row", "old")
		must(t, a.createKey("later"))
	})
}
