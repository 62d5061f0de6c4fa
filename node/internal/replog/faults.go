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

func (c *RaftConfig) patch(stores *raftStores) {
	c.Machine = mortalMachine{c.Machine}
	c.oftenSnapshot()
	stores.tear()
	stores.disk.LogStore = mortalStore{stores.disk.LogStore}
}

// snapshotOrder names a variable with the number of log entries after which a snapshot is due. The
// default is thousands, and a test would have to wait for them.
const snapshotOrder = "KEYCUSTODIAN_SNAPSHOT_AFTER"

func (c *RaftConfig) oftenSnapshot() {
	if after, err := strconv.ParseUint(os.Getenv(snapshotOrder), 10, 64); err == nil {
		c.SnapshotAfter, c.SnapshotInterval = after, time.Second
	}
}

// tear lets a test interrupt Raft's writes (atomicfile.TearNow). The names are "log" for new entries,
// "range" for deleted ones, "term" and "vote" for the other values in the log's file, and
// "snapshots".
func (s *raftStores) tear() {
	if s.path == "" {
		return
	}
	file := &tornBolt{path: s.path}
	s.disk.LogStore = tornLog{s.disk.LogStore, file}
	s.stable.StableStore = tornVotes{s.stable.StableStore, file}
	s.snapshots.SnapshotStore = tornSnapshots{s.snapshots.SnapshotStore}
}

// tornLog carries out a test's orders for the log's file. On "cut" and "lost" the process dies and
// leaves a copy of the file from before its last write, "log.db.before". From these two files a
// test makes every file that a power cut could have left. On "fail" the write reports an error,
// whether or not it was done.
type tornLog struct {
	raft.LogStore
	file *tornBolt
}

func (l tornLog) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

func (l tornLog) StoreLogs(entries []*raft.Log) error {
	return l.file.write("log", func() error { return l.LogStore.StoreLogs(entries) })
}

func (l tornLog) DeleteRange(first, last uint64) error {
	return l.file.write("range", func() error { return l.LogStore.DeleteRange(first, last) })
}

// tornVotes does the same for the term, which is written first, and for the vote.
type tornVotes struct {
	raft.StableStore
	file *tornBolt
}

func (v tornVotes) Set(key, value []byte) error {
	return v.file.write("vote", func() error { return v.StableStore.Set(key, value) })
}

func (v tornVotes) SetUint64(key []byte, value uint64) error {
	return v.file.write("term", func() error { return v.StableStore.SetUint64(key, value) })
}

// tornBolt is the file that tornLog and tornVotes write to. They write one at a time, so that the
// two copies of the file differ by one write.
type tornBolt struct {
	path string
	mu   sync.Mutex
}

func (b *tornBolt) write(what string, write func() error) error {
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

// tornSnapshots interrupts the next snapshot.
type tornSnapshots struct{ raft.SnapshotStore }

func (s tornSnapshots) Create(version raft.SnapshotVersion, index, term uint64, members raft.Configuration,
	membersIndex uint64, transport raft.Transport) (raft.SnapshotSink, error) {
	sink, err := s.SnapshotStore.Create(version, index, term, members, membersIndex, transport)
	if err != nil {
		return nil, err
	}
	return &tornSink{SnapshotSink: sink}, nil
}

type tornSink struct {
	raft.SnapshotSink
	order *atomicfile.Torn // the process dies in Close
}

func (s *tornSink) Write(p []byte) (int, error) {
	if order := atomicfile.TearNow("snapshots"); order != nil && order.How == "lost" {
		s.order = order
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

func (s *tornSink) Close() error {
	if s.order != nil {
		if s.order.Random.IntN(2) == 0 {
			s.SnapshotSink.Close()
		}
		atomicfile.Die()
	}
	return s.SnapshotSink.Close()
}

// mortalStore lets a test kill the process when an entry is on this node's disk.
type mortalStore struct{ raft.LogStore }

func (s mortalStore) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

func (s mortalStore) StoreLogs(entries []*raft.Log) error {
	err := s.LogStore.StoreLogs(entries)
	for _, entry := range entries {
		if entry.Type == raft.LogCommand {
			fault.Reach("appended " + commandName(entry.Data))
		}
	}
	return err
}

// mortalMachine lets a test kill the process when an entry is in this node's state.
type mortalMachine struct{ Machine }

func (m mortalMachine) Apply(index uint64, command []byte) (any, error) {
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
