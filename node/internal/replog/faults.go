//go:build faults

package replog

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/internal/fault"
)

// This file lets end-to-end tests inject faults into the log of a node that runs as a separate
// process. It is compiled only with the build tag "faults". There are two mechanisms.
//
// A failpoint ([fault.Failpoint]) is a named point in the code at which a test can have the process
// killed or paused.
//
// A torn write is a write that the test causes to go wrong. The test names a target, such as "log",
// and [atomicfile.ConsumeFault] returns that request once, at the next write to the target. The request's
// Mode field is one of:
//
//   - "fail": the write returns an error, although some or all of it may have reached the disk.
//   - "cut": the process dies in the middle of the write.
//   - "lost": the process dies just before the write is durable, as in a power failure.

// installFaultHooks wraps c.Machine and the stores so that tests can inject faults. It is called before
// Raft starts. stores.monitored (the log), stores.stable (the term and vote) and stores.snapshots each
// wrap an underlying store. The hooks are inserted beneath those wrappers, so that the wrappers handle
// an injected fault like a real one.
func (c *RaftConfig) installFaultHooks(stores *raftStores) {
	c.Machine = failpointMachine{c.Machine}
	c.applySnapshotEnv()
	stores.installTornWriteHooks()
	stores.monitored.LogStore = failpointLogStore{stores.monitored.LogStore}
}

// snapshotAfterEnv is the environment variable that sets the number of log entries after which a
// snapshot is due. By default, a test would have to write thousands of entries to cause a snapshot.
const snapshotAfterEnv = "KEYCUSTODIAN_SNAPSHOT_AFTER"

// applySnapshotEnv overrides the snapshot schedule if snapshotAfterEnv is set to a number.
func (c *RaftConfig) applySnapshotEnv() {
	if entries, err := strconv.ParseUint(os.Getenv(snapshotAfterEnv), 10, 64); err == nil {
		c.SnapshotAfter = entries
		c.SnapshotInterval = time.Second
	}
}

// installTornWriteHooks wraps the stores so that a test can tear their writes. The targets are "log"
// for storing entries, "range" for deleting entries, "term", "vote" and "snapshots".
func (s *raftStores) installTornWriteHooks() {
	if s.logPath == "" {
		return // the stores are in memory
	}
	file := &tornBoltFile{path: s.logPath}
	s.monitored.LogStore = tornLogStore{s.monitored.LogStore, file}
	s.stable.StableStore = tornStableStore{s.stable.StableStore, file}
	s.snapshots.SnapshotStore = tornSnapshotStore{s.snapshots.SnapshotStore}
}

// A tornLogStore is a [raft.LogStore] whose writes a test can tear.
type tornLogStore struct {
	raft.LogStore
	file *tornBoltFile
}

func (s tornLogStore) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

func (s tornLogStore) StoreLogs(entries []*raft.Log) error {
	return s.file.write("log", func() error { return s.LogStore.StoreLogs(entries) })
}

func (s tornLogStore) DeleteRange(first, last uint64) error {
	return s.file.write("range", func() error { return s.LogStore.DeleteRange(first, last) })
}

// A tornStableStore is a [raft.StableStore] whose writes a test can tear. Raft's term is written
// with SetUint64, and its vote with Set.
type tornStableStore struct {
	raft.StableStore
	file *tornBoltFile
}

func (s tornStableStore) Set(key, value []byte) error {
	return s.file.write("vote", func() error { return s.StableStore.Set(key, value) })
}

func (s tornStableStore) SetUint64(key []byte, value uint64) error {
	return s.file.write("term", func() error { return s.StableStore.SetUint64(key, value) })
}

// A tornBoltFile is the bbolt file that a [tornLogStore] and a [tornStableStore] share.
//
// A bbolt transaction cannot be interrupted from the outside. For "cut" and "lost", the process
// therefore copies the file to "log.db.before", completes the write, and then dies. By combining
// pages from the two files, the test constructs a file that a power failure could have left.
type tornBoltFile struct {
	path string
	mu   sync.Mutex // serialises writes, so that the file and its copy differ by a single write
}

// write calls doWrite, and injects a fault if a test has requested one for target.
func (f *tornBoltFile) write(target string, doWrite func() error) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	tear := atomicfile.ConsumeFault(target)
	switch {
	case tear == nil:
		return doWrite()
	case tear.Mode == "fail" && tear.Random.IntN(2) == 0:
		return atomicfile.ErrInjectedFault // in half of the failures, nothing is written
	case tear.Mode == "fail":
		doWrite() // a write that is reported as failed may nevertheless have taken effect
		return atomicfile.ErrInjectedFault
	}

	// The request is "cut" or "lost".
	if err := f.saveCopy(); err == nil {
		doWrite()
	}
	atomicfile.KillProcess()
	return nil // not reached
}

// saveCopy copies the file to the same path with the suffix ".before".
func (f *tornBoltFile) saveCopy() error {
	content, err := os.ReadFile(f.path)
	if err != nil {
		return err
	}
	return os.WriteFile(f.path+".before", content, 0o600)
}

// A tornSnapshotStore is a [raft.SnapshotStore] whose writes a test can tear.
type tornSnapshotStore struct{ raft.SnapshotStore }

func (s tornSnapshotStore) Create(
	version raft.SnapshotVersion, index, term uint64,
	configuration raft.Configuration, configurationIndex uint64, transport raft.Transport,
) (raft.SnapshotSink, error) {
	sink, err := s.SnapshotStore.Create(version, index, term, configuration, configurationIndex, transport)
	if err != nil {
		return nil, err
	}
	return &tornSnapshotSink{SnapshotSink: sink}, nil
}

// A tornSnapshotSink is the sink of a [tornSnapshotStore].
type tornSnapshotSink struct {
	raft.SnapshotSink
	crashOnClose *atomicfile.WriteFault // the "lost" request that Close must carry out, or nil
}

// Write writes p, unless a test has requested a fault. For "fail" and "cut", it writes a random
// prefix of p, and then returns an error or kills the process. It defers "lost" until Close.
func (s *tornSnapshotSink) Write(p []byte) (int, error) {
	tear := atomicfile.ConsumeFault("snapshots")
	if tear == nil {
		return s.SnapshotSink.Write(p)
	}
	if tear.Mode == "lost" {
		s.crashOnClose = tear
		return s.SnapshotSink.Write(p)
	}

	prefix := p[:tear.Random.IntN(len(p)+1)]
	n, err := s.SnapshotSink.Write(prefix)
	if tear.Mode == "cut" {
		atomicfile.KillProcess()
	}
	if err == nil {
		err = atomicfile.ErrInjectedFault
	}
	return n, err
}

// Close completes the snapshot. After a "lost" request, it kills the process, at random either
// before or after the snapshot is complete.
func (s *tornSnapshotSink) Close() error {
	if s.crashOnClose != nil {
		if s.crashOnClose.Random.IntN(2) == 0 {
			s.SnapshotSink.Close()
		}
		atomicfile.KillProcess()
	}
	return s.SnapshotSink.Close()
}

// A failpointLogStore reaches a failpoint such as "appended KeyCreate" for each command, after it
// has tried to store the command.
type failpointLogStore struct{ raft.LogStore }

func (s failpointLogStore) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

func (s failpointLogStore) StoreLogs(entries []*raft.Log) error {
	err := s.LogStore.StoreLogs(entries)
	for _, entry := range entries {
		if entry.Type == raft.LogCommand {
			fault.Failpoint("appended " + commandName(entry.Data))
		}
	}
	return err
}

// A failpointMachine reaches a failpoint such as "applied KeyCreate" after it has applied a command.
type failpointMachine struct{ Machine }

func (m failpointMachine) Apply(index uint64, command []byte) (any, error) {
	result, err := m.Machine.Apply(index, command)
	fault.Failpoint("applied " + commandName(command))
	return result, err
}

// commandName returns the name of an encoded command's type in package fsm, such as "KeyCreate", or
// a placeholder if the command cannot be decoded.
func commandName(command []byte) string {
	decoded, err := fsm.Decode(command)
	if err != nil {
		return "what cannot be read"
	}
	return strings.TrimPrefix(fmt.Sprintf("%T", decoded.Body), "*fsm.")
}
