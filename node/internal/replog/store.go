package replog

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bbolterrors "go.etcd.io/bbolt/errors"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
)

// raftStores holds everything that Raft persists: the log, the current term and vote, and snapshots.
//
// The log is a stack of [raft.LogStore] layers. From top to bottom, they are:
//
//   - a [cachedLog], which caches recent entries;
//   - a [monitoredLog], which records failed writes;
//   - a [ChecksummedLog], which detects damaged entries;
//   - a bbolt file, or a store in memory.
//
// [OpenRaft] and [openStoresReadOnly] each add further layers on top.
//
// Raft saves the term and the vote in a key-value store, which it calls the stable store. This package
// also records the owner there: the node and the cluster to which the stores belong.
type raftStores struct {
	log          raft.LogStore   // the top of the stack
	monitored    *monitoredLog   // a layer of log
	checksummed  *ChecksummedLog // a layer of log
	stable       *voteStore      // the term, the vote and the owner; shares the log's file
	snapshots    *snapshotStore
	logPath      string       // the log's file; empty if the stores are in memory
	closeLogFile func() error // closes the log's file, if one is open
}

// openStores opens the stores in dir, and creates them if necessary. If dir is "", it uses the
// given MemoryStores instead, or new ones if memory is nil. The directory contains:
//
//	log.db                      a bbolt file with the log, the term, the vote and the owner
//	snapshots/TERM-INDEX-TIME/  a snapshot, consisting of meta.json and state.bin
func openStores(dir string, memory *MemoryStores, logger hclog.Logger) (*raftStores, error) {
	if dir != "" {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return nil, fmt.Errorf("node: open log: %w", err)
		}
		// The directory may already exist with a more permissive mode. It must keep other users out,
		// because release 0.1.0 wrote world-readable snapshots into it.
		if err := os.Chmod(dir, 0o700); err != nil {
			return nil, fmt.Errorf("node: open log: %w", err)
		}
	}
	return openStoresWithMode(dir, memory, logger, false /* readOnly */)
}

// openStoresReadOnly is like [openStores], but does not modify or delete any existing file, since the
// caller may yet find a reason to reject the stores. It treats a missing log file as an empty log.
func openStoresReadOnly(dir string, memory *MemoryStores, logger hclog.Logger) (*raftStores, error) {
	stores, err := openStoresWithMode(dir, memory, logger, true /* readOnly */)
	if err != nil {
		return nil, err
	}
	stores.log = noDeleteLog{stores.log}
	return stores, nil
}

// A noDeleteLog is a [raft.LogStore] that ignores deletions. It lets [reconcileLogWithSnapshot], which
// deletes the entries that the newest snapshot invalidates, run on read-only stores. That function
// returns the last valid index, so its caller does not depend on the invalid entries being gone.
type noDeleteLog struct{ raft.LogStore }

func (noDeleteLog) DeleteRange(uint64, uint64) error { return nil }

// openStoresWithMode is the common part of [openStores] and [openStoresReadOnly].
func openStoresWithMode(dir string, memory *MemoryStores, logger hclog.Logger, readOnly bool) (*raftStores, error) {
	noClose := func() error { return nil }
	if dir == "" {
		if memory == nil {
			memory = new(MemoryStores)
		}
		memory.Init()
		snapshots := &snapshotStore{SnapshotStore: memory.Snapshots}
		snapshots.statDisk = memory.DiskSpace
		return newRaftStores(memory.Log, snapshots, "" /* path */, noClose)
	}

	path := filepath.Join(dir, "log.db")
	info, statErr := os.Stat(path)
	isMissingOrEmpty := errors.Is(statErr, os.ErrNotExist) || (statErr == nil && info.Size() == 0)
	if readOnly && isMissingOrEmpty {
		// bbolt would have to initialise the file, so substitute an empty log in memory.
		snapshots, err := openSnapshotStore(dir, logger, readOnly)
		if err != nil {
			return nil, err
		}
		emptyLog := new(MemoryStores).Init().Log
		return newRaftStores(emptyLog, snapshots, path, noClose)
	}

	bolt, err := openBoltStore(path, readOnly)
	if err != nil {
		return nil, err
	}
	snapshots, err := openSnapshotStore(dir, logger, readOnly)
	if err != nil {
		bolt.Close()
		return nil, err
	}
	return newRaftStores(bolt, snapshots, path, bolt.Close)
}

// logCacheEntries is the number of recently stored entries that are cached. They are the ones that a
// leader usually has to send to its followers.
const logCacheEntries = 512

// newRaftStores stacks the layers of the log on top of store. A store in memory gets the same layers
// as one on disk, so that tests exercise them. If newRaftStores fails, it calls closeStore.
func newRaftStores(
	store logAndStableStore, snapshots *snapshotStore, path string, closeStore func() error,
) (*raftStores, error) {
	checksummed := &ChecksummedLog{LogStore: store, path: path}
	monitored := &monitoredLog{LogStore: checksummed}
	// Share one signal, so that a waiter wakes up whether an entry or a snapshot cannot be written.
	snapshots.writeFailed = &monitored.writeFailed

	cache, err := raft.NewLogCache(logCacheEntries, monitored)
	if err != nil {
		closeErr := closeStore()
		return nil, errors.Join(fmt.Errorf("node: open log: %w", err), closeErr)
	}
	return &raftStores{
		log:          &cachedLog{cache, monitored},
		monitored:    monitored,
		checksummed:  checksummed,
		stable:       &voteStore{StableStore: store, writes: &monitored.writes},
		snapshots:    snapshots,
		logPath:      path,
		closeLogFile: closeStore,
	}, nil
}

// A cachedLog is a [raft.LogCache] that preserves the errors of failed writes. LogCache flattens such
// an error to text, in which [errors.Is] cannot find [ErrDisk] or the cause. A cachedLog returns the
// error that the layer below has recorded instead.
type cachedLog struct {
	*raft.LogCache
	monitored *monitoredLog // the layer below the cache
}

func (c *cachedLog) StoreLog(entry *raft.Log) error { return c.StoreLogs([]*raft.Log{entry}) }

func (c *cachedLog) StoreLogs(entries []*raft.Log) error {
	err := c.LogCache.StoreLogs(entries)
	if failure := c.monitored.failure.Load(); err != nil && failure != nil {
		return failure.err
	}
	return err
}

// minBoltFileSize is the size of bbolt's two meta pages on a system with pages of 4 KiB.
const minBoltFileSize = 2 * 4096

// openBoltStore validates and opens the bbolt file at path. Unless readOnly is set, it creates the
// file if necessary. Damaged pages, a file shorter than minBoltFileSize but not empty, and panics in
// bbolt yield a [DamagedLogError].
func openBoltStore(path string, readOnly bool) (store *raftboltdb.BoltStore, err error) {
	defer func() {
		// For some kinds of damage, bbolt panics instead of returning an error.
		if r := recover(); r != nil {
			if store != nil {
				store.Close()
			}
			store, err = nil, &DamagedLogError{Path: path, Cause: fmt.Errorf("%v", r)}
		}
	}()

	info, statErr := os.Stat(path)
	existed := statErr == nil
	if existed && info.Size() > 0 {
		if info.Size() < minBoltFileSize { // bbolt's error for this has no type that could be tested
			return nil, &DamagedLogError{
				Path: path, Cause: fmt.Errorf("truncated database: the file has only %d bytes", info.Size()),
			}
		}
		// Look for damaged pages before bbolt relies on them.
		if err := checkBoltPages(path); err != nil {
			return nil, wrapBoltOpenError(path, err)
		}
	}

	options := *bbolt.DefaultOptions
	// By default, bbolt waits forever if another process has locked the file.
	options.Timeout = storeLockTimeout
	// By default, every transaction rewrites the list of free pages, which is long in a file that
	// has been compacted.
	options.NoFreelistSync = true
	options.FreelistType = bbolt.FreelistMapType
	options.ReadOnly = readOnly
	store, err = raftboltdb.New(raftboltdb.Options{Path: path, BoltOptions: &options})
	if err != nil {
		return nil, wrapBoltOpenError(path, err)
	}

	if readOnly {
		// A read-only store does not create its buckets, and panics on use if they are missing.
		// Provoke that panic here, where it is recovered.
		if _, err := store.FirstIndex(); err != nil {
			store.Close()
			return nil, wrapBoltOpenError(path, err)
		}
		return store, nil
	}
	if !existed {
		// The file has just been created. It survives a power failure only if its directory is synced.
		if err := atomicfile.SyncDir(filepath.Dir(path)); err != nil {
			store.Close()
			return nil, err
		}
	}
	return store, nil
}

// wrapBoltOpenError translates an error from opening the bbolt file at path into one that explains
// the problem to an operator.
func wrapBoltOpenError(path string, err error) error {
	var damagedErr *DamagedLogError
	switch {
	case errors.As(err, &damagedErr):
		return err
	case errors.Is(err, bbolterrors.ErrTimeout): // another process holds the file's lock
		return fmt.Errorf("node: open log %s: %w", path, datadir.ErrInUse)
	case errors.Is(err, bbolterrors.ErrInvalid),
		errors.Is(err, bbolterrors.ErrChecksum),
		errors.Is(err, bbolterrors.ErrVersionMismatch):
		return &DamagedLogError{Path: path, Cause: err}
	case errors.Is(err, syscall.ENODEV), errors.Is(err, syscall.EINVAL): // assumed to come from mmap
		return fmt.Errorf("node: open log %s: %w (%w)", path, ErrMmapUnsupported, err)
	}
	return fmt.Errorf("node: open log: %w", err)
}

// ErrMmapUnsupported means that the log's file cannot be mapped into memory, as is the case on some
// network and FUSE file systems.
var ErrMmapUnsupported = errors.New(
	"the file system of the data directory does not support mmap, which the Raft log requires")

// A DamagedLogError reports that part of the log or of a snapshot cannot be read, or differs from
// what was written. It prevents a log from opening, or stops a log that is already running.
type DamagedLogError struct {
	Path  string // the damaged file or directory
	Cause error
}

func (e *DamagedLogError) Error() string {
	return fmt.Sprintf("node: %s is damaged: %v", e.Path, e.Cause)
}

func (e *DamagedLogError) Unwrap() error { return e.Cause }

// IsUnusable reports whether err shows that the stores are missing, damaged, older than the applied index, or another
// node's. It is false for a system error that may be temporary, such as that of a failing disk.
func IsUnusable(err error) bool {
	if errno, ok := errors.AsType[syscall.Errno](err); ok && errno != syscall.ENOENT {
		return false
	}
	_, isDamaged := errors.AsType[*DamagedLogError](err)
	_, isBehind := errors.AsType[*BehindMarkError](err)
	_, isForeign := errors.AsType[*ForeignLogError](err)
	return isDamaged || isBehind || isForeign || errors.Is(err, ErrLogMissing)
}
