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

// OfflineLog is the log of a node that does not run.
type OfflineLog struct {
	ID, Cluster string        // as RaftConfig has them
	Dir         string        // likewise
	Memory      *MemoryStores // with Dir ""
	Logger      *slog.Logger
}

// ErrLogMissing: there are no stores, or they are empty.
var ErrLogMissing = errors.New("it is gone")

// keyCurrentTerm is Raft's own key for its term in the stable store.
const keyCurrentTerm = "CurrentTerm"

// LogEnd is where a node's log ends. A log with a later end contains every committed entry that a log
// with an earlier end contains.
type LogEnd struct {
	Term  uint64 `cbor:"1,keyasint"`
	Index uint64 `cbor:"2,keyasint"`
}

// Before reports whether a log that ends at e is less up to date than one that ends at o, as Raft compares logs.
func (e LogEnd) Before(o LogEnd) bool {
	return e.Term < o.Term || e.Term == o.Term && e.Index < o.Index
}

// openReadOnly opens the stores for reading, and creates none.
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
	has, err := stores.hasState()
	if err == nil && !has {
		err = ErrLogMissing
	}
	if err != nil {
		return nil, errors.Join(err, stores.close())
	}
	return stores, nil
}

// Replay applies everything that the stores hold, with the same refusals as a start, and calls
// configure with each configuration of the members. It returns where the log ends, and the highest
// term that this node has seen.
func (l *OfflineLog) Replay(machine Machine, configure func(raft.Configuration)) (end LogEnd, term uint64, err error) {
	stores, err := l.openReadOnly()
	if err != nil {
		return end, 0, err
	}
	defer func() { err = errors.Join(err, stores.close()) }()
	owner := &RaftConfig{ID: l.ID, ClusterID: l.Cluster, Dir: l.Dir, Machine: machine}
	if err := owner.checkOrRecordOwner(stores, true); err != nil {
		return end, 0, err
	}
	last, _, err := reconcileLogWithSnapshot(stores.logPath, stores.log, stores.snapshots)
	if err != nil {
		return end, 0, err
	}
	if _, err := OpenAppliedIndexFile(owner.appliedIndexPath(), true, last); err != nil {
		return end, 0, err
	}
	if term, err = stores.stable.GetUint64([]byte(keyCurrentTerm)); err != nil {
		return end, 0, fmt.Errorf("node: replay: the term: %w", err)
	}
	if end, err = restoreNewestSnapshot(stores.snapshots, machine, configure); err != nil {
		return end, term, err
	}
	for index := end.Index + 1; index <= last; index++ {
		var entry raft.Log
		if err := stores.log.GetLog(index, &entry); err != nil {
			return end, term, fmt.Errorf("node: replay: entry %d: %w", index, err)
		}
		switch entry.Type {
		case raft.LogCommand:
			if _, err := machine.Apply(index, entry.Data); err != nil {
				return end, term, fmt.Errorf("node: replay: entry %d: %w", index, err)
			}
		case raft.LogConfiguration:
			configure(raft.DecodeConfiguration(entry.Data))
		}
		end = LogEnd{entry.Term, index}
	}
	return end, term, nil
}

// restoreNewestSnapshot restores the newest snapshot, if there is one.
func restoreNewestSnapshot(snapshots raft.SnapshotStore, machine Machine, configure func(raft.Configuration)) (LogEnd, error) {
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
	configure(meta.Configuration)
	return LogEnd{meta.Term, meta.Index}, nil
}

// Inspect returns how far the stores reach, as far as they can be read. If there is a snapshot, it
// calls snapshot with the newest one. The stores stay unchanged.
func (l *OfflineLog) Inspect(snapshot func(io.Reader) error) (end LogEnd, err error) {
	stores, err := l.openReadOnly()
	if err != nil {
		return end, err
	}
	defer func() { err = errors.Join(err, stores.close()) }()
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
	end = LogEnd{max(end.Term, list[0].Term), max(end.Index, list[0].Index)}
	_, content, err := stores.snapshots.Open(list[0].ID)
	if err != nil {
		return end, err
	}
	defer content.Close()
	return end, snapshot(content)
}

// ReadAppliedIndex returns the position in this node's mark, which stays when the log is lost. A missing file
// is an error that wraps fs.ErrNotExist.
func (l *OfflineLog) ReadAppliedIndex() (Position, error) {
	path := (&RaftConfig{Dir: l.Dir}).appliedIndexPath()
	if path == "" {
		return Position{}, nil
	}
	m, err := readAppliedIndexFile(path)
	if err != nil {
		return Position{}, err
	}
	return m.persisted, nil
}

// WriteAppliedIndex sets the mark, so that the node begins at this position.
func (l *OfflineLog) WriteAppliedIndex(p Position) error {
	return (&AppliedIndexFile{path: (&RaftConfig{Dir: l.Dir}).appliedIndexPath()}).persist(p)
}

// InitialSnapshot is what the new log begins with when it replaces another one.
type InitialSnapshot struct {
	Position Position
	Term     uint64
	Members  raft.Configuration
	State    io.WriterTo // in the format of the machine's snapshots
}

// Replace makes new stores that begin with a snapshot, and keeps the former ones next to them. If
// a crash interrupts it, RecoverInterruptedReplace completes it or removes what it has built.
func (l *OfflineLog) Replace(b InitialSnapshot) error {
	fresh, building := new(MemoryStores), ""
	if l.Dir != "" {
		building = l.Dir + ".new"
		if err := os.RemoveAll(building); err != nil {
			return err
		}
	}
	if err := l.buildStores(building, fresh, b); err != nil {
		if building != "" {
			err = errors.Join(err, os.RemoveAll(building)) // it may have filled the disk
		}
		return err
	}
	if l.Dir == "" {
		*l.Memory = *fresh
	} else if err := swapDirectories(building, l.Dir, fmt.Sprintf("%s-before-%d", l.Dir, b.Position.Incarnation)); err != nil {
		return err
	}
	fault.Reach("stores laid")
	return nil
}

// buildStores writes the new stores.
func (l *OfflineLog) buildStores(folder string, memory *MemoryStores, b InitialSnapshot) (err error) {
	stores, err := openStores(folder, memory, NewRaftLogger(l.Logger))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stores.close()) }()
	if err := stores.stable.Set([]byte(keyOwner), []byte(l.ID+" "+l.Cluster)); err != nil {
		return err
	}
	if err := stores.stable.SetUint64([]byte(keyCurrentTerm), b.Term); err != nil {
		return err
	}
	_, addresses := raft.NewInmemTransport("") // it writes addresses unchanged
	sink, err := stores.snapshots.Create(raft.SnapshotVersionMax, b.Position.Index, b.Term, b.Members, b.Position.Index, addresses)
	if err != nil {
		return err
	}
	if err := (fsmSnapshot{b.State}).Persist(sink); err != nil {
		return errors.Join(err, sink.Cancel())
	}
	return sink.Close()
}

// swapDirectories replaces the folder by the one that was built, and keeps the former one under
// another name. RecoverInterruptedReplace repairs what a crash leaves in between.
func swapDirectories(built, folder, former string) error {
	fault.Reach("stores built")
	if err := os.Rename(built, folder+".next"); err != nil {
		return err
	}
	parent := filepath.Dir(folder)
	if err := atomicfile.SyncFolder(parent); err != nil {
		return err
	}
	if _, err := os.Stat(folder); err == nil {
		if _, taken := os.Stat(former); taken == nil {
			former += "-" + time.Now().UTC().Format("20060102T150405.000000000")
		}
		if err := os.Rename(folder, former); err != nil {
			return err
		}
		if err := atomicfile.SyncFolder(parent); err != nil {
			return err
		}
	}
	fault.Reach("stores moved")
	if err := os.Rename(folder+".next", folder); err != nil {
		return err
	}
	return atomicfile.SyncFolder(parent)
}

// RecoverInterruptedReplace completes a Replace that a crash interrupted between its last two renames, and
// removes what it had built if the crash came earlier.
func RecoverInterruptedReplace(folder string) error {
	if folder == "" {
		return nil
	}
	next := folder + ".next"
	if _, err := os.Stat(next); errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if _, err := os.Stat(folder); err == nil {
		return os.RemoveAll(next)
	}
	if err := os.Rename(next, folder); err != nil {
		return err
	}
	return atomicfile.SyncFolder(filepath.Dir(folder))
}
