package replog

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// flipBit inverts one bit of a file in place.
func flipBit(t *testing.T, path string, offset, bit int) {
	t.Helper()
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	b := make([]byte, 1)
	_, readErr := file.ReadAt(b, int64(offset))
	b[0] ^= 1 << bit
	if _, err := file.WriteAt(b, int64(offset)); err != nil || readErr != nil {
		t.Fatal(readErr, err)
	}
}

// flipText flips a bit in each copy of text in the only file that matches pattern.
func flipText(t *testing.T, pattern, text string) {
	t.Helper()
	path, content := readOnlyMatch(t, pattern)
	if !bytes.Contains(content, []byte(text)) {
		t.Fatalf("%s does not contain %q", path, text)
	}
	for i := range content {
		if bytes.HasPrefix(content[i:], []byte(text)) {
			flipBit(t, path, i+len(text)-1, 0)
		}
	}
}

func readOnlyMatch(t *testing.T, pattern string) (path string, content []byte) {
	t.Helper()
	paths, _ := filepath.Glob(pattern)
	if len(paths) != 1 {
		t.Fatalf("%s matches %v", pattern, paths)
	}
	content, err := os.ReadFile(paths[0])
	if err != nil {
		t.Fatal(err)
	}
	return paths[0], content
}

// threeOnDisk starts three nodes with the given values. inDir starts a node again with its stores.
func threeOnDisk(t *testing.T, values ...string) (a, b, c *testNode, inDir func(*RaftConfig)) {
	dir := t.TempDir()
	inDir = func(config *RaftConfig) { config.Dir = filepath.Join(dir, config.ID, "raft") }
	cluster, a, b, c := threeNodes(t, inDir)
	for _, value := range values {
		_, err := a.propose(value)
		cluster.must(err)
	}
	awaitValues(values, a, b, c)
	return a, b, c, inDir
}

func awaitValues(values []string, nodes ...*testNode) {
	for _, n := range nodes {
		n.cluster.t.Helper()
		n.cluster.until(func() bool { return slices.Equal(n.state.values(), values) })
	}
}

func TestEveryFlipInSnapshotMetadataIsRefused(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	fillDisk(t, dir, "one")
	path, content := readOnlyMatch(t, dir+"/raft/snapshots/*/meta.json")
	id := filepath.Base(filepath.Dir(path))
	for bit := range 8 * len(content) {
		damaged := bytes.Clone(content)
		damaged[bit/8] ^= 1 << (bit % 8)
		if _, err := parseSnapshotMeta(damaged, id); err == nil {
			t.Errorf("accepted %s", damaged)
		}
	}
	// Older releases read the file with Raft's store.
	store, _ := raft.NewFileSnapshotStoreWithLogger(dir+"/raft", 1, NewRaftLogger(discard()))
	_, state, err := store.Open(id)
	if err != nil {
		t.Fatal(err)
	}
	state.Close()
}

func TestSnapshotMetadataWithoutAChecksumIsCompared(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	dir := t.TempDir()
	fillDisk(t, dir, "one", "two")
	path, content := readOnlyMatch(t, dir+"/raft/snapshots/*/meta.json")
	fields, _, _ := strings.Cut(string(content), metaChecksumKey)
	for old, damaged := range map[string]string{
		"": "", `"ID":"a"`: `"ID":"c"`, `"Suffrage":0`: `"Suffrage":1`, `"Servers"`: `"Servert"`,
		`"Version":1`: `"Version":0`, `"Index":`: `"Index":1`, `"Term":`: `"Term":1`, `"addr-a"`: `"addr-c"`,
	} {
		if err := os.WriteFile(path, []byte(strings.Replace(fields, old, damaged, 1)+"}"), 0o600); err != nil {
			t.Fatal(err)
		}
		var damagedErr *DamagedLogError
		if err := reopen(t, dir); errors.As(err, &damagedErr) != (old != "") {
			t.Errorf("with %s: %v", damaged, err)
		}
	}
}

func TestADamagedSnapshotIsNotSentAndIsReplaced(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, damage := range [][2]string{
		{"state.bin", "one"}, {"meta.json", `"ID":"b`}, {"meta.json", `{"Version"`}, {"meta.json", `"Term":2`},
	} {
		onVirtualTime(t, func(t *testing.T) {
			a, _, c, inDir := threeOnDisk(t, "one")
			a.cluster.must(c.TakeSnapshot())
			for range 2 { // in the second round, Raft has applied nothing since its start
				flipText(t, c.config.Dir+"/snapshots/*/"+damage[0], damage[1])
				list, _ := c.stores.snapshots.List()
				if _, _, err := c.stores.snapshots.Open(list[0].ID); err == nil || len(c.SnapshotFailed()) == 0 {
					t.Fatalf("%q: opening the snapshot returns %v, or signals no failure", damage, err)
				}
				if repaired, err := c.ScrubSnapshot(t.Context()); !repaired {
					t.Fatalf("%q is not repaired: %v", damage, err)
				}
				c.close()
				c = a.cluster.start("c", inDir)
				awaitValues([]string{"one"}, c)
			}
		})
	}
}

func TestDamagedEntriesAreRepairedAtEveryNode(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		var values []string
		for i := range 3 * scanBatchSize {
			values = append(values, fmt.Sprintf("value %d.", i))
		}
		a, b, c, inDir := threeOnDisk(t, values...)
		cluster := a.cluster
		for n, value := range map[*testNode]string{a: values[len(values)-1], b: values[0], c: values[50]} {
			flipText(t, n.stores.logPath, value)
			if repaired, err := n.ScrubLog(t.Context()); !repaired {
				t.Fatalf("%s is not repaired: %v", n.id, err)
			}
			if _, err := n.ScrubLog(t.Context()); err != nil {
				t.Fatalf("%s is still damaged: %v", n.id, err)
			}
		}
		_, err := a.propose("later")
		cluster.must(err)
		values = append(values, "later")
		awaitValues(values, a, b, c)
		for _, n := range []*testNode{a, b, c} {
			n.close()
		}
		awaitValues(values, cluster.start("a", inDir), cluster.start("b", inDir), cluster.start("c", inDir))
	})
}

// Each flip that would prevent a start, or lose an entry, must be found by a scan.
func TestAScanFindsEveryFlipThatAStartWould(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		var values []string
		for i := range 40 {
			values = append(values, fmt.Sprint("value ", i))
		}
		a, _, _, _ := threeOnDisk(t, values...)
		_, content := readOnlyMatch(t, a.stores.logPath)
		stopped, found := &OfflineLog{ID: "a", Dir: filepath.Join(t.TempDir(), "raft"), Logger: discard()}, 0
		path := filepath.Join(stopped.Dir, "log.db")
		a.cluster.must(os.Mkdir(stopped.Dir, 0o700))
		a.cluster.must(stopped.WriteAppliedIndex(Position{Index: a.AppliedIndex()}))
		a.cluster.must(os.WriteFile(path, content, 0o600))
		for offset := range content {
			if inPage := offset % os.Getpagesize(); inPage > 100 && offset%61 != 0 {
				continue // most of the structure is at the start of a page
			}
			damaged := bytes.Clone(content)
			damaged[offset] ^= 1 << (offset % 7)
			scan := logScan{file: bytes.NewReader(damaged), snapshots: a.stores.snapshots, owner: "a ", applied: a.AppliedIndex()}
			err := errBatchDone
			for errors.Is(err, errBatchDone) {
				scan, err = scan.step()
			}
			if err != nil || scan.lastDamaged != 0 {
				found++
				continue
			}
			flipBit(t, path, offset, offset%7)
			if end, _, err := stopped.Replay(new(register), func(raft.Configuration) {}); end.Index != a.AppliedIndex() {
				// A key's name in the bucket conf is checked only for the owner.
				if !strings.Contains(fmt.Sprint(err), "read the Raft term") {
					t.Errorf("the scan missed a flip at byte %d, after which the log ends at %d: %v", offset, end.Index, err)
				}
			}
			flipBit(t, path, offset, offset%7)
		}
		if found < 100 {
			t.Errorf("the scans found only %d flips", found)
		}
	})
}

func TestAScrubOfABusyLogFindsNoDamage(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	n := onDisk(t, t.TempDir())
	n.cluster.bootstrap(n)
	var writer sync.WaitGroup
	defer writer.Wait()
	done := make(chan struct{})
	writer.Go(func() {
		defer close(done)
		for i := range 400 {
			n.propose(fmt.Sprintf("%500d", i)) // may fail if the machine stalls
			if i%100 == 99 && n.TakeSnapshot() == nil {
				n.repairLog.DeleteRange(1, n.Stats().SnapshotIndex-20)
			}
		}
	})
	for {
		_, logErr := n.ScrubLog(t.Context())
		_, snapshotErr := n.ScrubSnapshot(t.Context())
		if logErr != nil || snapshotErr != nil {
			t.Fatal(logErr, snapshotErr)
		}
		select {
		case <-done:
			return
		default:
		}
	}
}
