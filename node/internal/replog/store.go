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

// raftStores is everything that Raft stores: the log, its vote and term, and snapshots.
type raftStores struct {
	log         raft.LogStore // the layers below with a cache on top
	monitored   *monitoredLog
	checksummed *ChecksummedLog
	stable      *voteStore
	snapshots   *snapshotStore
	logPath     string // of the log's file; "" in memory
	close       func() error
}

// openStores opens the stores in dir, which it creates with mode 0700:
//
//	dir/log.db                 log, term and vote (bbolt)
//	dir/snapshots/T-I-M/       meta.json and state.bin of the snapshot at term T, index I
func openStores(dir string, memory *MemoryStores, logger hclog.Logger) (*raftStores, error) {
	if dir != "" {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return nil, fmt.Errorf("node: open log: %w", err)
		}
		// Former versions made snapshots and their folder readable for other users, with the modes
		// 0644 and 0755. The folder above keeps these users out, whatever mode it was created
		// with.
		if err := os.Chmod(dir, 0o700); err != nil {
			return nil, fmt.Errorf("node: open log: %w", err)
		}
	}
	return openStoresWithMode(dir, memory, logger, false)
}

// openStoresReadOnly opens the stores in dir for reading only. No file in dir changes, since the caller
// may find a reason to refuse them. A missing log counts as empty.
func openStoresReadOnly(dir string, memory *MemoryStores, logger hclog.Logger) (*raftStores, error) {
	stores, err := openStoresWithMode(dir, memory, logger, true)
	if err == nil {
		stores.log = noDeleteLog{stores.log}
	}
	return stores, err
}

// noDeleteLog is a log that is only read. reconcileLogWithSnapshot returns which entries count, so the entries that
// it drops need not be deleted.
type noDeleteLog struct{ raft.LogStore }

func (noDeleteLog) DeleteRange(uint64, uint64) error { return nil }

func openStoresWithMode(dir string, memory *MemoryStores, logger hclog.Logger, readOnly bool) (*raftStores, error) {
	if dir == "" {
		if memory == nil {
			memory = new(MemoryStores)
		}
		memory.Init()
		snapshots := &snapshotStore{SnapshotStore: memory.Snapshots}
		snapshots.statDisk = memory.DiskSpace
		return newRaftStores(memory.Log, snapshots, "", func() error { return nil })
	}
	path := filepath.Join(dir, "log.db")
	if info, err := os.Stat(path); readOnly && (errors.Is(err, os.ErrNotExist) || err == nil && info.Size() == 0) {
		snapshots, err := openSnapshotStore(dir, logger, readOnly)
		if err != nil {
			return nil, err
		}
		return newRaftStores(new(MemoryStores).Init().Log, snapshots, path, func() error { return nil })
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

// newRaftStores adds to a store what a log needs: a checksum for each entry, a check whether writes
// succeed, and a cache. Stores in memory have the same layers, so that tests use what a disk uses.
func newRaftStores(store logAndStableStore, snapshots *snapshotStore, path string, close func() error) (*raftStores, error) {
	summed := &ChecksummedLog{LogStore: store, path: path}
	disk := &monitoredLog{LogStore: summed}
	snapshots.writeFailed = &disk.writeFailed
	// Followers mostly need the newest entries.
	cache, err := raft.NewLogCache(512, disk)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("node: open log: %w", err), close())
	}
	return &raftStores{
		log: &cachedLog{cache, disk}, monitored: disk, checksummed: summed, stable: &voteStore{StableStore: store}, snapshots: snapshots, logPath: path, close: close,
	}, nil
}

// cachedLog is Raft's cache, but returns the store's own errors: the cache keeps only their text,
// in which errors.Is finds nothing.
type cachedLog struct {
	*raft.LogCache
	monitored *monitoredLog
}

func (c *cachedLog) StoreLog(entry *raft.Log) error { return c.StoreLogs([]*raft.Log{entry}) }

func (c *cachedLog) StoreLogs(entries []*raft.Log) error {
	err := c.LogCache.StoreLogs(entries)
	if failure := c.monitored.failure.Load(); err != nil && failure != nil {
		return failure.err
	}
	return err
}

// openBoltStore opens the log's file. Without these options, an append to an old file would write the
// whole list of free pages, and a second process would wait for ever.
func openBoltStore(path string, readOnly bool) (store *raftboltdb.BoltStore, err error) {
	defer func() {
		// bbolt panics over some kinds of damage instead of returning an error.
		if cause := recover(); cause != nil {
			if store != nil {
				store.Close()
			}
			store, err = nil, &DamagedLogError{Path: path, Cause: fmt.Errorf("%v", cause)}
		}
	}()
	info, missing := os.Stat(path)
	if missing == nil && info.Size() > 0 {
		if err := checkBoltPages(path); err != nil {
			return nil, wrapBoltOpenError(path, err)
		}
	}
	options := *bbolt.DefaultOptions
	options.Timeout = storeLockTimeout
	options.NoFreelistSync = true
	options.FreelistType = bbolt.FreelistMapType
	options.ReadOnly = readOnly
	store, err = raftboltdb.New(raftboltdb.Options{Path: path, BoltOptions: &options})
	if err != nil {
		return nil, wrapBoltOpenError(path, err)
	}
	if readOnly {
		if _, err := store.FirstIndex(); err != nil { // panics if nothing was ever written
			store.Close()
			return nil, wrapBoltOpenError(path, err)
		}
		return store, nil
	}
	if missing != nil { // a new file survives a power cut only if its folder is synced
		if err := atomicfile.SyncFolder(filepath.Dir(path)); err != nil {
			store.Close()
			return nil, err
		}
	}
	return store, nil
}

func wrapBoltOpenError(path string, err error) error {
	var damaged *DamagedLogError
	switch {
	case errors.As(err, &damaged):
		return err
	case errors.Is(err, bbolterrors.ErrTimeout):
		return fmt.Errorf("node: open log %s: %w", path, datadir.ErrInUse)
	case errors.Is(err, bbolterrors.ErrInvalid), errors.Is(err, bbolterrors.ErrChecksum), errors.Is(err, bbolterrors.ErrVersionMismatch):
		return &DamagedLogError{Path: path, Cause: err}
	case errors.Is(err, syscall.ENODEV), errors.Is(err, syscall.EINVAL): // from mmap
		return fmt.Errorf("node: open log %s: %w (%w)", path, ErrMmapUnsupported, err)
	}
	return fmt.Errorf("node: open log: %w", err)
}

// ErrMmapUnsupported means that the log's file cannot be mapped into memory, as on some network and FUSE
// file systems.
var ErrMmapUnsupported = errors.New("the file system of the data folder cannot map files into memory, which the log needs")

// DamagedLogError refuses a start or stops the log: part of the log or of a snapshot cannot be
// read, or is not what was written.
type DamagedLogError struct {
	Path  string
	Cause error
}

func (e *DamagedLogError) Error() string {
	return fmt.Sprintf("node: %s is damaged: %v; remove this node from the cluster and join with an empty data folder; "+
		"where no member has a log that is whole, go on from a backup (nodectl cluster restore)", e.Path, e.Cause)
}

func (e *DamagedLogError) Unwrap() error { return e.Cause }
