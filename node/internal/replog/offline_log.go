package replog

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/internal/fault"
)

// An OfflineLog provides access to the Raft stores (log, term, vote and snapshots) of a node that is
// not running. It is used to recover a cluster that has lost its quorum, and to restore a backup.
//
// [OfflineLog.Replay] and [OfflineLog.Inspect] read the stores without modifying them.
// [OfflineLog.Replace] replaces them with new stores that consist of a single snapshot.
type OfflineLog struct {
	ID, ClusterID string        // the node ID and the cluster ID, in hexadecimal
	Dir           string        // the directory of the stores; empty if they are in memory
	Memory        *MemoryStores // the stores, if Dir is empty
	Logger        *slog.Logger
}

// ErrLogMissing means that the stores of an [OfflineLog] are empty, or that their directory is missing
// or cannot be examined.
var ErrLogMissing = errors.New("the Raft log is missing or empty")

// keyCurrentTerm is the key under which Raft records its current term in the stable store.
const keyCurrentTerm = "CurrentTerm"

// A LogEnd is the term and index of the last entry in a node's log or snapshot.
type LogEnd struct {
	Term  uint64 `cbor:"1,keyasint"`
	Index uint64 `cbor:"2,keyasint"`
}

// Before reports whether a log that ends at e is less up to date than one that ends at other. As in a
// Raft election, logs are compared by term, then by index.
func (e LogEnd) Before(other LogEnd) bool {
	if e.Term != other.Term {
		return e.Term < other.Term
	}
	return e.Index < other.Index
}

// openReadOnly opens the stores for reading. It returns [ErrLogMissing] if they are empty, or if
// l.Dir is missing or cannot be examined.
func (l *OfflineLog) openReadOnly() (*raftStores, error) {
	if l.Dir != "" {
		if _, err := os.Stat(l.Dir); err != nil {
			return nil, ErrLogMissing
		}
	}
	stores, err := openStoresReadOnly(l.Dir, l.Memory, NewRaftLogger(l.Logger))
	if err != nil {
		return nil, err
	}
	hasState, err := stores.hasState()
	if err != nil {
		closeErr := stores.closeLogFile()
		return nil, errors.Join(err, closeErr)
	}
	if !hasState {
		closeErr := stores.closeLogFile()
		return nil, errors.Join(ErrLogMissing, closeErr)
	}
	return stores, nil
}

// Replay restores the newest snapshot into machine, and applies all the entries that follow it,
// whether or not they were committed. It calls onConfiguration with each Raft configuration that it
// encounters, in order. It returns the end of the log, and Raft's stored current term.
//
// If the log's entry at the snapshot's index has a different term than the snapshot, the log has
// diverged from the cluster's, and none of its entries are applied.
//
// Like [OpenRaft], Replay rejects stores that are damaged, that belong to another node or cluster, or
// that end before the index in the [AppliedIndexFile]. That file records how far the node has applied
// its log, so stores that end earlier have been rolled back.
func (l *OfflineLog) Replay(
	machine Machine, onConfiguration func(raft.Configuration),
) (end LogEnd, currentTerm uint64, err error) {
	stores, err := l.openReadOnly()
	if err != nil {
		return end, 0, err
	}
	defer func() { err = errors.Join(err, stores.closeLogFile()) }()

	lastIndex, err := l.validateStores(stores, machine)
	if err != nil {
		return end, 0, err
	}
	if currentTerm, err = stores.stable.GetUint64([]byte(keyCurrentTerm)); err != nil {
		return end, 0, fmt.Errorf("node: replay: read the Raft term: %w", err)
	}
	if end, err = restoreNewestSnapshot(stores.snapshots, machine, onConfiguration); err != nil {
		return end, currentTerm, err
	}
	end, err = replayEntries(stores.log, end, lastIndex, machine, onConfiguration)
	return end, currentTerm, err
}

// validateStores performs the checks that [OfflineLog.Replay] describes, and returns the last valid index
// in the log or snapshot. stores must come from openReadOnly. The functions called here can write when
// [OpenRaft] calls them, but modify nothing if the stores are read-only and not empty.
func (l *OfflineLog) validateStores(stores *raftStores, machine Machine) (lastIndex uint64, err error) {
	const hasState = true // openReadOnly has rejected empty stores

	// Check that the stores belong to this node and cluster. config has only the fields needed for that.
	config := &RaftConfig{ID: l.ID, ClusterID: l.ClusterID, Dir: l.Dir, Machine: machine}
	if err := config.checkOrRecordOwner(stores, hasState); err != nil {
		return 0, err
	}
	// Check that no entry after the snapshot is missing or damaged.
	lastIndex, _, err = reconcileLogWithSnapshot(stores.logPath, stores.log, stores.snapshots)
	if err != nil {
		return 0, err
	}
	// Check for a rollback: opening the file fails if it records an index beyond lastIndex.
	if _, err := OpenAppliedIndexFile(l.appliedIndexPath(), hasState, lastIndex); err != nil {
		return 0, err
	}
	return lastIndex, nil
}

// restoreNewestSnapshot restores the newest snapshot into machine, passes its configuration to
// onConfiguration, and returns its term and index. If there is no snapshot, it returns the zero
// LogEnd.
func restoreNewestSnapshot(
	snapshots raft.SnapshotStore, machine Machine, onConfiguration func(raft.Configuration),
) (LogEnd, error) {
	list, err := snapshots.List()
	if err != nil || len(list) == 0 {
		return LogEnd{}, err
	}
	meta, content, err := snapshots.Open(list[0].ID)
	if err != nil {
		return LogEnd{}, fmt.Errorf("node: replay: %w", err)
	}
	defer content.Close()
	if err := machine.Restore(content); err != nil {
		return LogEnd{}, err
	}
	onConfiguration(meta.Configuration)
	return LogEnd{Term: meta.Term, Index: meta.Index}, nil
}

// Inspect returns the highest term and the highest index in the stores, without replaying them. The
// term includes Raft's current term, so it may be later than that of the last entry. If there is a
// snapshot, Inspect calls readSnapshot with the content of the newest one.
//
// If an error occurs, end holds whatever had been determined up to that point.
func (l *OfflineLog) Inspect(readSnapshot func(io.Reader) error) (end LogEnd, err error) {
	stores, err := l.openReadOnly()
	if err != nil {
		return end, err
	}
	defer func() { err = errors.Join(err, stores.closeLogFile()) }()

	if end.Term, err = stores.stable.GetUint64([]byte(keyCurrentTerm)); err != nil {
		return end, err
	}
	if end.Index, err = stores.log.LastIndex(); err != nil {
		return end, err
	}

	list, err := stores.snapshots.List()
	if err != nil || len(list) == 0 {
		return end, err
	}
	newest := list[0]
	end = LogEnd{Term: max(end.Term, newest.Term), Index: max(end.Index, newest.Index)}
	_, content, err := stores.snapshots.Open(newest.ID)
	if err != nil {
		return end, err
	}
	defer content.Close()
	return end, readSnapshot(content)
}

// ReadAppliedIndex returns the position in the node's [AppliedIndexFile]. That file is outside l.Dir,
// so it can be read even if the stores are lost. If it does not exist, the error wraps
// [os.ErrNotExist]. For stores in memory, the result is the zero Position.
func (l *OfflineLog) ReadAppliedIndex() (Position, error) {
	path := l.appliedIndexPath()
	if path == "" {
		return Position{}, nil
	}
	file, err := readAppliedIndexFile(path)
	if err != nil {
		return Position{}, err
	}
	return file.persisted, nil
}

// WriteAppliedIndex overwrites the node's [AppliedIndexFile] with p, even if p is earlier than the
// position that the file records. For stores in memory, it does nothing.
func (l *OfflineLog) WriteAppliedIndex(p Position) error {
	file := &AppliedIndexFile{path: l.appliedIndexPath()}
	return file.persist(p)
}

// appliedIndexPath returns the path of the node's [AppliedIndexFile], or "" for stores in memory.
func (l *OfflineLog) appliedIndexPath() string {
	config := RaftConfig{Dir: l.Dir}
	return config.appliedIndexPath()
}

// An InitialSnapshot is the snapshot with which [OfflineLog.Replace] begins a new log.
type InitialSnapshot struct {
	Position Position           // the new incarnation, and the snapshot's index
	Term     uint64             // the snapshot's term, which also becomes Raft's current term
	Members  raft.Configuration // the members of the new Raft group
	State    io.WriterTo        // the state, in the format of [Machine.Snapshot]
}

// Replace replaces the stores with new ones that contain the given snapshot and no entries. It does
// not update the [AppliedIndexFile].
//
// On disk, the new stores are built in DIR.new, where DIR is l.Dir, and then moved into place. The
// old stores are preserved as DIR-before-INCARNATION. If a crash interrupts this,
// [RecoverInterruptedReplace] completes it or rolls it back.
func (l *OfflineLog) Replace(snapshot InitialSnapshot) error {
	if l.Dir == "" {
		memory := new(MemoryStores)
		if err := l.buildStores("" /* dir */, memory, snapshot); err != nil {
			return err
		}
		*l.Memory = *memory
	} else if err := l.replaceOnDisk(snapshot); err != nil {
		return err
	}
	fault.Failpoint("stores laid") // a failpoint, at which tests can crash the process
	return nil
}

// replaceOnDisk implements Replace for stores on disk.
func (l *OfflineLog) replaceOnDisk(snapshot InitialSnapshot) error {
	buildDir := l.Dir + ".new"
	// An earlier attempt may have left this directory behind.
	if err := os.RemoveAll(buildDir); err != nil {
		return err
	}
	if err := l.buildStores(buildDir, nil /* memory */, snapshot); err != nil {
		removeErr := os.RemoveAll(buildDir) // it may have filled the disk
		return errors.Join(err, removeErr)
	}
	archiveDir := fmt.Sprintf("%s-before-%d", l.Dir, snapshot.Position.Incarnation)
	return swapDirectories(buildDir, l.Dir, archiveDir)
}

// buildStores creates stores that belong to this node and contain the given snapshot. It creates
// them in dir or, if dir is "", in memory.
func (l *OfflineLog) buildStores(dir string, memory *MemoryStores, snapshot InitialSnapshot) (err error) {
	stores, err := openStores(dir, memory, NewRaftLogger(l.Logger))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stores.closeLogFile()) }()

	if err := stores.stable.Set([]byte(keyOwner), []byte(l.ID+" "+l.ClusterID)); err != nil {
		return err
	}
	if err := stores.stable.SetUint64([]byte(keyCurrentTerm), snapshot.Term); err != nil {
		return err
	}

	index := snapshot.Position.Index // also serves as the index of the configuration
	return stores.snapshots.write(&raft.SnapshotMeta{
		Index: index, Term: snapshot.Term, Configuration: snapshot.Members, ConfigurationIndex: index,
	}, snapshot.State)
}

// swapDirectories replaces dir with buildDir. It performs up to three renames, each of which is made
// durable before the next:
//
//  1. buildDir becomes dir+".next", which marks the new stores as complete.
//  2. dir, if it exists, becomes archiveDir. If that name is taken, a timestamp is appended to it.
//  3. dir+".next" becomes dir.
//
// [RecoverInterruptedReplace] handles a crash between these steps.
func swapDirectories(buildDir, dir, archiveDir string) error {
	fault.Failpoint("stores built") // a failpoint for tests
	nextDir := dir + ".next"
	if err := os.Rename(buildDir, nextDir); err != nil {
		return err
	}
	parent := filepath.Dir(dir)
	if err := atomicfile.SyncDir(parent); err != nil {
		return err
	}

	if _, err := os.Stat(dir); err == nil {
		if _, statErr := os.Stat(archiveDir); statErr == nil {
			archiveDir += "-" + time.Now().UTC().Format("20060102T150405.000000000")
		}
		if err := os.Rename(dir, archiveDir); err != nil {
			return err
		}
		if err := atomicfile.SyncDir(parent); err != nil {
			return err
		}
	}

	fault.Failpoint("stores moved")
	if err := os.Rename(nextDir, dir); err != nil {
		return err
	}
	return atomicfile.SyncDir(parent)
}

// RecoverInterruptedReplace cleans up after a crash that occurred while [OfflineLog.Replace] was
// building new stores or moving them to dir (see [swapDirectories]). If the new stores are complete
// and dir is missing, it moves them to dir. Otherwise it deletes them. It must be called before the
// stores are opened.
func RecoverInterruptedReplace(dir string) error {
	if dir == "" {
		return nil // the stores are in memory
	}
	// Delete unfinished stores. That can fail, for example if root ran the recovery that crashed and so
	// owns them. They only waste space, so the failure must not prevent a start.
	_ = os.RemoveAll(dir + ".new")

	nextDir := dir + ".next"
	if _, err := os.Stat(nextDir); errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if _, err := os.Stat(dir); err == nil {
		return os.RemoveAll(nextDir) // the old stores are still in place
	}
	if err := os.Rename(nextDir, dir); err != nil {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(dir))
}
