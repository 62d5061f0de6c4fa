package recovery

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"encoding/hex"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
)

// Every log and backup that a release has written is valid, and can start a new incarnation.
func TestReleasedStatesCanBeRestored(t *testing.T) {
	t.Parallel()
	archives, err := filepath.Glob("../../../testdata/released/*/*.tar.gz")
	if err != nil || len(archives) == 0 {
		t.Fatalf("no release has samples: %v", err)
	}
	backups, _ := filepath.Glob("../../../testdata/released/*/files/*.backup")
	var logs []string
	for _, archive := range archives {
		for _, path := range extractStates(t, archive) {
			if strings.HasSuffix(path, ".backup") {
				backups = append(backups, path)
			} else if filepath.Base(path) == "log.db" {
				logs = append(logs, filepath.Dir(path))
			}
		}
	}
	if len(logs) == 0 || len(backups) == 0 {
		t.Fatalf("found %d logs and %d backups", len(logs), len(backups))
	}
	for _, path := range backups {
		checkRestorable(t, path, readReleasedBackup(t, path))
	}
	for _, dir := range logs {
		checkRestorable(t, dir, replayReleasedLog(t, dir))
	}
}

func checkRestorable(t *testing.T, source string, view *fsm.View) {
	t.Helper()
	if err := view.Validate(); err != nil {
		t.Errorf("%s: %v", source, err)
		return
	}
	if cluster, _ := view.Cluster(); cluster.Hosted {
		return
	}
	first := fsm.FirstPosition(view.Time(), fsm.LogPosition{Incarnation: view.Incarnation(), Index: view.Index()})
	restored, err := view.StartIncarnation(
		fsm.IncarnationTerms{Time: view.Time(), Incarnation: first.Incarnation, Index: first.Index})
	if err == nil {
		err = restored.Validate()
	}
	if err != nil || !restored.Contains(view) {
		t.Errorf("%s: the restored state is invalid, or does not contain the original: %v", source, err)
	}
}

// extractStates extracts the backups and Raft logs in an archive, and returns their paths.
func extractStates(t *testing.T, archive string) (paths []string) {
	t.Helper()
	file, err := os.Open(archive)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	unzipped, err := gzip.NewReader(file)
	if err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(t.TempDir(), filepath.Base(filepath.Dir(archive)), filepath.Base(archive))
	entries := tar.NewReader(unzipped)
	for {
		entry, err := entries.Next()
		if err == io.EOF {
			return paths
		} else if err != nil {
			t.Fatal(err)
		}
		path := filepath.Join(dir, entry.Name)
		isState := strings.Contains(entry.Name, "/raft/") || strings.HasSuffix(path, ".backup")
		isNeededForReplay := filepath.Base(path) == "identity" || filepath.Base(path) == "mark"
		if entry.Typeflag != tar.TypeReg || (!isState && !isNeededForReplay) {
			continue
		}
		content, err := io.ReadAll(entries)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		paths = append(paths, path)
	}
}

func readReleasedBackup(t *testing.T, path string) *fsm.View {
	t.Helper()
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	backup, err := fsm.ReadBackup(bytes.NewReader(content))
	if errors.Is(err, fsm.ErrUnsignedBackup) {
		backup = &fsm.Backup{Machine: fsm.New()}
		err = backup.Machine.Restore(bytes.NewReader(content[bytes.Index(content, []byte("KCSTATE\n")):]))
	}
	if err != nil {
		t.Fatalf("%s: %v", path, err)
	}
	return backup.Machine.State()
}

func replayReleasedLog(t *testing.T, dir string) *fsm.View {
	t.Helper()
	content, err := os.ReadFile(filepath.Join(dir, "..", "identity"))
	if err != nil {
		t.Fatal(err)
	}
	var identity struct{ Node, Cluster string }
	if err := json.Unmarshal(content, &identity); err != nil {
		t.Fatal(err)
	}
	cluster, err := hex.DecodeString(identity.Cluster)
	if err != nil {
		t.Fatal(err)
	}
	log := &replog.OfflineLog{
		ID: identity.Node, ClusterID: identity.Cluster, Dir: dir, Logger: slog.New(slog.DiscardHandler),
	}
	machine := state.New(dkek.ClusterID(cluster))
	if _, _, err := log.Replay(machine, func(raft.Configuration) {}); err != nil {
		t.Fatalf("%s: %v", dir, err)
	}
	return machine.State()
}
