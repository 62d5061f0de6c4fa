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

func (c *RaftConfig) installFaultHooks(stores *raftStores) {
	c.Machine = failpointMachine{c.Machine}
	c.applySnapshotEnv()
	stores.installTornWriteHooks()
	stores.monitored.LogStore = failpointLogStore{stores.monitored.LogStore}
}

// snapshotAfterEnv names a variable with the number of log entries after which a snapshot is due. The
// default is thousands, and a test would have to wait for them.
const snapshotAfterEnv = "KEYCUSTODIAN_SNAPSHOT_AFTER"

func (c *RaftConfig) applySnapshotEnv() {
	if after, err := strconv.ParseUint(os.Getenv(snapshotAfterEnv), 10, 64); err == nil {
		c.SnapshotAfter, c.SnapshotInterval = after, time.Second
	}
}

// installTornWriteHooks lets a test interrupt Raft's writes (atomicfile.TearNow). The names are "log" for new entries,
// "range" for deleted ones, "term" and "vote" for the other values in the log's file, and
// "snapshots".
func (s *raftStores) installTornWriteHooks() {
	if s.logPath == "" {
		return
	}
	file := &tornBoltFile{path: s.logPath}
	s.monitored.LogStore = tornLogStore{s.monitored.LogStore, file}
	s.stable.StableStore = tornStableStore{s.stable.StableStore, file}
	s.snapshots.SnapshotStore = tornSnapshotStore{s.snapshots.SnapshotStore}
}

// tornLogStore carries out a test's orders for the log's file. On "cut" and "lost" the process dies and
// leaves a copy of the file from before its last write, "log.db.before". From these two files a
// test makes every file that a power cut could have left. On "fail" the write reports an error,
// whether or not it was done.
type tornLogStore struct {
	raft.LogStore
	file *tornBoltFile
}

func (l tornLogStore) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

func (l tornLogStore) StoreLogs(entries []*raft.Log) error {
	return l.file.write("log", func() error { return l.LogStore.StoreLogs(entries) })
}

func (l tornLogStore) DeleteRange(first, last uint64) error {
	return l.file.write("range", func() error { return l.LogStore.DeleteRange(first, last) })
}

// tornStableStore does the same for the term, which is written first, and for the vote.
type tornStableStore struct {
	raft.StableStore
	file *tornBoltFile
}

func (v tornStableStore) Set(key, value []byte) error {
	return v.file.write("vote", func() error { return v.StableStore.Set(key, value) })
}

func (v tornStableStore) SetUint64(key []byte, value uint64) error {
	return v.file.write("term", func() error { return v.StableStore.SetUint64(key, value) })
}

// tornBoltFile is the file that tornLogStore and tornStableStore write to. They write one at a time, so that the
// two copies of the file differ by one write.
type tornBoltFile struct {
	path string
	mu   sync.Mutex
}

func (b *tornBoltFile) write(what string, write func() error) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	order := atomicfile.TearNow(what)
	switch {
	case order == nil:
		return write()
	case order.How == "fail" && order.Random.IntN(2) == 0:
		return atomicfile.ErrTorn
	case order.How == "fail":
		write()
		return atomicfile.ErrTorn
	}
	before, err := os.ReadFile(b.path)
	if err == nil {
		err = os.WriteFile(b.path+".before", before, 0o600)
	}
	if err == nil {
		write()
	}
	atomicfile.Die()
	return nil
}

// tornSnapshotStore interrupts the next snapshot.
type tornSnapshotStore struct{ raft.SnapshotStore }

func (s tornSnapshotStore) Create(version raft.SnapshotVersion, index, term uint64, members raft.Configuration,
	membersIndex uint64, transport raft.Transport) (raft.SnapshotSink, error) {
	sink, err := s.SnapshotStore.Create(version, index, term, members, membersIndex, transport)
	if err != nil {
		return nil, err
	}
	return &tornSnapshotSink{SnapshotSink: sink}, nil
}

type tornSnapshotSink struct {
	raft.SnapshotSink
	crashOnClose *atomicfile.Torn // the process dies in Close
}

func (s *tornSnapshotSink) Write(p []byte) (int, error) {
	if order := atomicfile.TearNow("snapshots"); order != nil && order.How == "lost" {
		s.crashOnClose = order
	} else if order != nil {
		n, err := s.SnapshotSink.Write(p[:order.Random.IntN(len(p)+1)])
		if order.How == "cut" {
			atomicfile.Die()
		}
		if err == nil {
			err = atomicfile.ErrTorn
		}
		return n, err
	}
	return s.SnapshotSink.Write(p)
}

func (s *tornSnapshotSink) Close() error {
	if s.crashOnClose != nil {
		if s.crashOnClose.Random.IntN(2) == 0 {
			s.SnapshotSink.Close()
		}
		atomicfile.Die()
	}
	return s.SnapshotSink.Close()
}

// failpointLogStore lets a test kill the process when an entry is on this node's disk.
type failpointLogStore struct{ raft.LogStore }

func (s failpointLogStore) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

func (s failpointLogStore) StoreLogs(entries []*raft.Log) error {
	err := s.LogStore.StoreLogs(entries)
	for _, entry := range entries {
		if entry.Type == raft.LogCommand {
			fault.Reach("appended " + commandName(entry.Data))
		}
	}
	return err
}

// failpointMachine lets a test kill the process when an entry is in this node's state.
type failpointMachine struct{ Machine }

func (m failpointMachine) Apply(index uint64, command []byte) (any, error) {
	result, fatal := m.Machine.Apply(index, command)
	fault.Reach("applied " + commandName(command))
	return result, fatal
}

// commandName returns the name of the command's type in fsm, such as "KeyCreate".
func commandName(command []byte) string {
	c, err := fsm.Decode(command)
	if err != nil {
		return "what cannot be read"
	}
	return strings.TrimPrefix(fmt.Sprintf("%T", c.Body), "*fsm.")
}
