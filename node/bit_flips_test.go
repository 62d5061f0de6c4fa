package node_test

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// notFlipped lists the kinds of file in DESIGN.md that TestBitFlipsInEveryKindOfFile omits, with the reason.
var notFlipped = map[string]string{
	"lock": "empty", "fenced": "empty", "held": "empty", "split": "empty",
	"diverged.backup": "never read", "raft-before-N": "never read", "audit-before-N": "never read", "orphans": "never read",
	"state": "a snapshot, on a host's log only", "put-back": "like mark, on a host's log only",
	"put-back-state": "a snapshot, on a host's log only",
	"inventory":      "read only before the node enters a cluster",
}

// flipsPerFile is the number of trials for each file.
const flipsPerFile = 3

// namesRemedy matches a message that tells the operator what to do.
var namesRemedy = regexp.MustCompile(`nodectl |docs/repair/|replace this device|run that version|restore the file|` +
	`supply the new seal secret|copy it from a member`)

// Each trial flips one bit on the disk of one stopped node. That node must then work, or name a remedy. The other
// nodes must work in any case.
func TestBitFlipsInEveryKindOfFile(t *testing.T) {
	testtier.Slowest(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := t.TempDir()
		f := clustertest.Start(t, 3, nodetest.Options{Dir: root})
		m := f.Members[1]
		f.Create(m, "k", hsm.Ed25519)
		f.CheckSign(m, "k")
		clustertest.Backup(t, f.Cluster)
		clustertest.Must(t, clustertest.TakeSnapshot(m.Node))
		f.Create(m, "later", hsm.Ed25519)
		clustertest.Must(t, m.PrepareReseal(t.Context(), m.Seal, secret.Random(secret.KeySize)))
		virtualtime.Sleep(15 * time.Second) // for running-time
		cluster := m.Cluster()
		f.CrashAll()
		intact := readTree(t, root)

		// A kind of file that this cluster has not written is added from the samples of a release.
		files, covered := map[string][]byte{m.DeviceFile(): intact[m.DeviceFile()]}, map[string]bool{}
		for path, content := range intact {
			if name, ok := strings.CutPrefix(path, m.Config.Dir+"/"); ok && len(content) > 0 {
				files[path], covered[kindOfFile(name)] = content, true
			}
		}
		documented, samples := documentedKindsOfFile(t), releasedFiles(t)
		samples["scratch"] = []byte("KCS5C2AFFD53E")
		samples["restores"] = stagedRestoreRecord(t, cluster, f.Operators[0].Public().Public)
		for _, name := range slices.Sorted(maps.Keys(samples)) {
			if kind := kindOfFile(name); !covered[kind] && slices.Contains(documented, kind) {
				files[m.Config.Dir+"/"+name], covered[kind] = samples[name], true
			}
		}
		for _, kind := range documented {
			if !covered[kind] && notFlipped[kind] == "" {
				t.Errorf("no bit is flipped in %q: make this test's cluster write such a file", kind)
			}
		}
		for kind := range covered {
			if !slices.Contains(documented, kind) {
				t.Errorf("the table of files in DESIGN.md omits %q", kind)
			}
		}

		for _, path := range slices.Sorted(maps.Keys(files)) {
			for i := range flipsPerFile {
				damaged := bytes.Clone(files[path])
				offset := len(damaged) * (2*i + 1) / (2 * flipsPerFile)
				for offset > 0 && damaged[offset] == 0 { // skip the unused space in log.db
					offset--
				}
				damaged[offset] ^= 1 << (i % 8)
				tree := maps.Clone(intact)
				tree[path] = damaged
				writeTree(t, root, tree)
				if problem := startAfterFlip(t, f, m); problem != "" {
					t.Errorf("%s, byte %d: %s", strings.TrimPrefix(path, root), offset, problem)
				}
				f.CrashAll()
			}
		}
	})
}

// stagedRestoreRecord returns the file "restores" of a node that has staged a restore, which was then abandoned.
func stagedRestoreRecord(t *testing.T, cluster dkek.ClusterID, nodeKey []byte) []byte {
	now := time.Now().UnixMilli()
	first := fsm.FirstPosition(now)
	statement, err := fsm.EncodeRestoreStatement(&fsm.RestoreStatement{
		Cluster: cluster, Incarnation: first.Incarnation, Index: first.Index, Term: first.Term,
		Time: now, Expires: now + 1, Nodes: []fsm.RestoreNode{{Public: nodeKey}},
	})
	clustertest.Must(t, err)
	record, err := local.WireEncoder.Marshal([]map[int]any{{1: map[int]any{1: statement}, 2: 1}})
	clustertest.Must(t, err)
	return record
}

// startAfterFlip starts all members, of which m has a damaged file. It describes an unacceptable outcome.
func startAfterFlip(t *testing.T, f *clustertest.Fixture, m *nodetest.Member) (problem string) {
	others := clustertest.Others(f.Cluster, m)
	for _, other := range others {
		other.Start()
	}
	err := openWithDevice(t, f, m)
	virtualtime.Sleep(15 * time.Second)
	for _, other := range others {
		f.CheckSign(other, "k")
	}

	message := fmt.Sprint(err)
	if err == nil {
		status := clustertest.StatusOnSocket(t.Context(), m.Node)
		message = status.Node.Missing
		if status.Node.State == api.StateOpen && m.View().Digest() == others[0].View().Digest() {
			f.CheckSign(m, "k")
			f.CheckSign(m, "later")
			if warnings := strings.Join(status.Warnings, "\n"); strings.Contains(warnings, "internal error") {
				return warnings
			}
			return ""
		}
	}
	if strings.Contains(message, "internal error") || !namesRemedy.MatchString(message) {
		return "the node does not work, and reports no remedy: " + message
	}
	return ""
}

// openWithDevice is like m.Start, but returns an error, and does not wrap the software device.
func openWithDevice(t *testing.T, f *clustertest.Fixture, m *nodetest.Member) error {
	f.Network.Resume(m.Host)
	device, err := soft.Open(soft.Options{Path: m.DeviceFile(), Seal: m.Seal})
	if err != nil {
		return err
	}
	m.Config.Device.Device = device
	if m.Node, err = node.Open(t.Context(), m.Config); err != nil {
		device.Close()
	}
	return err
}

// kindOfFile returns the first element of a path in the data directory.
func kindOfFile(name string) string { return strings.Split(name, "/")[0] }

func documentedKindsOfFile(t *testing.T) (kinds []string) {
	design, err := os.ReadFile("DESIGN.md")
	clustertest.Must(t, err)
	_, table, _ := strings.Cut(string(design), "## Files in the data folder")
	table, _, _ = strings.Cut(table, "\n## ")
	for _, row := range regexp.MustCompile("(?m)^\\| `([^`]+)`").FindAllStringSubmatch(table, -1) {
		kinds = append(kinds, kindOfFile(row[1]))
	}
	return kinds
}

// releasedFiles returns the files that releases have written to data directories, by their paths in them.
func releasedFiles(t *testing.T) map[string][]byte {
	files, inDataDir := map[string][]byte{}, regexp.MustCompile(`(?:/data|/node-0|/files)/(.*)`)
	add := func(path string, content []byte) {
		if match := inDataDir.FindStringSubmatch(path); match != nil && len(content) > 0 {
			files[match[1]] = content
		}
	}
	for path, content := range readTree(t, "../testdata/released") {
		unzipped, err := gzip.NewReader(bytes.NewReader(content))
		if err != nil {
			add(path, content)
			continue
		}
		archive := tar.NewReader(unzipped)
		for header, err := archive.Next(); err == nil; header, err = archive.Next() {
			content, _ := io.ReadAll(archive)
			add(header.Name, content)
		}
	}
	return files
}

func readTree(t *testing.T, root string) map[string][]byte {
	tree := map[string][]byte{}
	clustertest.Must(t, filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			tree[path], err = os.ReadFile(path)
		}
		return err
	}))
	return tree
}

func writeTree(t *testing.T, root string, tree map[string][]byte) {
	clustertest.Must(t, os.RemoveAll(root))
	for path, content := range tree {
		clustertest.Must(t, os.MkdirAll(filepath.Dir(path), 0o700))
		clustertest.Must(t, os.WriteFile(path, content, 0o600))
	}
}

// flipInPlace flips a bit in each copy of text in the only file that matches pattern.
func flipInPlace(t *testing.T, pattern, text string) {
	t.Helper()
	paths, _ := filepath.Glob(pattern)
	content, err := os.ReadFile(paths[0])
	clustertest.Must(t, err)
	if !bytes.Contains(content, []byte(text)) {
		t.Fatalf("%s does not contain %q", paths[0], text)
	}
	file, err := os.OpenFile(paths[0], os.O_WRONLY, 0)
	clustertest.Must(t, err)
	defer file.Close()
	_, err = file.WriteAt(bytes.ReplaceAll(content, []byte(text), append([]byte{text[0] ^ 1}, text[1:]...)), 0)
	clustertest.Must(t, err)
}

func wantRestartWarning(t *testing.T, f *clustertest.Fixture, m *nodetest.Member, words ...string) {
	t.Helper()
	_, warnings := clustertest.StatusOn(f.Cluster, m, api.TopicRestart)
	for _, word := range words {
		if !strings.Contains(warnings, word) {
			t.Errorf("the warnings of %s are %q, without %q", m.Name, warnings, word)
		}
	}
}

func TestRotAtEveryNodeIsRepairedBeforeAPowerCut(t *testing.T) {
	testtier.Slowest(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	for _, requested := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			size := map[bool]int{true: 3, false: 1}[requested] // a day of heartbeats takes long
			f := clustertest.Start(t, size, nodetest.Options{Dir: t.TempDir()})
			f.Create(f.Leader(), "an-old-key", hsm.Ed25519)
			virtualtime.Sleep(5 * time.Second)
			for _, m := range f.Members {
				flipInPlace(t, m.Config.Dir+"/raft/log.db", "an-old-key")
			}
			if requested {
				for _, m := range f.Members {
					wantRestartWarning(t, f, m, "failing disk", "log.db", "repaired")
				}
				for _, m := range f.Members {
					wantRestartWarning(t, f, f.Leader(), m.Name+" may have a failing disk")
				}
			} else {
				virtualtime.Sleep(13 * time.Hour)
			}
			f.CrashAll()
			for _, m := range f.Members {
				m.Start()
			}
			virtualtime.Sleep(15 * time.Second)
			for _, m := range f.Members {
				f.CheckSign(m, "an-old-key")
			}
		})
	}
}

func TestALeaderReplacesASnapshotThatItCannotSend(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Dir: t.TempDir()})
		leader, away := f.Leader(), f.Follower()
		away.Crash()
		f.Create(leader, "missed-key", hsm.Ed25519)
		// The repair of the log discards the entry, so the other member needs the snapshot.
		flipInPlace(t, leader.Config.Dir+"/raft/log.db", "missed-key")
		wantRestartWarning(t, f, leader, "repaired")
		flipInPlace(t, leader.Config.Dir+"/raft/snapshots/*/state.bin", "missed-key")
		away.Start()
		virtualtime.Sleep(time.Minute)
		if _, ok := away.View().Key("missed-key"); !ok {
			t.Error("the member has not caught up")
		}
		wantRestartWarning(t, f, leader, "state.bin", "repaired")
	})
}

func TestADamagedIDInOldSnapshotMetadataRefusesTheStart(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Dir: t.TempDir()})
		m := f.Leader()
		id := m.ID().String()
		f.Create(m, "an-old-key", hsm.Ed25519)
		// The repair discards the configuration's entry, so only the state can reveal the damage.
		flipInPlace(t, m.Config.Dir+"/raft/log.db", "an-old-key")
		wantRestartWarning(t, f, m, "repaired")
		m.Close()
		paths, _ := filepath.Glob(m.Config.Dir + "/raft/snapshots/*/meta.json")
		content, err := os.ReadFile(paths[0])
		clustertest.Must(t, err)
		fields, _, _ := strings.Cut(string(content), `,"Checksum"`)
		clustertest.Must(t, os.WriteFile(paths[0], []byte(fields+"}"), 0o600))
		m.Start()
		m.Close()
		flipInPlace(t, paths[0], id)
		m.Start()
		if err := m.Ready(); !errors.Is(err, node.ErrHeld) || !strings.Contains(err.Error(), "the state has no member") {
			t.Errorf("the node reports %v", err)
		}
	})
}

func TestRotInTheDeviceFileIsRepairedOrReported(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Dir: t.TempDir()})
		m := f.Leader()
		restartWithFiles(t, m, t.TempDir())
		flipAt := func(offset func(size int) int) {
			content, err := os.ReadFile(m.DeviceFile())
			clustertest.Must(t, err)
			flipInPlace(t, m.DeviceFile(), string(content[offset(len(content)):][:16]))
		}
		flipAt(func(int) int { return 50 }) // the first record, whose content is in memory
		wantRestartWarning(t, f, m, "failing disk", m.DeviceFile())
		restartWithFiles(t, m, t.TempDir())

		f.Create(m, "k", hsm.Ed25519)
		flipAt(func(size int) int { return size - 20 }) // the key's record
		wantRestartWarning(t, f, m, "is damaged", "nodectl device replace")
	})
}
