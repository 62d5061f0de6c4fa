package simulation_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// A slowLog is a Raft store in memory whose writes take as long as bbolt's, which syncs twice for each.
type slowLog struct {
	*raft.InmemStore
	syncTime atomic.Int64
}

func (l *slowLog) sync() {
	if d := time.Duration(l.syncTime.Load()); d > 0 {
		time.Sleep(2 * d)
	}
}

func (l *slowLog) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

func (l *slowLog) StoreLogs(entries []*raft.Log) error {
	l.sync()
	return l.InmemStore.StoreLogs(entries)
}

func (l *slowLog) Set(key, value []byte) error {
	l.sync()
	return l.InmemStore.Set(key, value)
}

func (l *slowLog) SetUint64(key []byte, value uint64) error {
	l.sync()
	return l.InmemStore.SetUint64(key, value)
}

// installSlowLog lets delaySyncs affect a stopped member, until a restore replaces its stores.
func (m *member) installSlowLog() {
	if m.Config.Memory == nil {
		return
	}
	stores := clustertest.LogOf(m.Config.Memory).Init()
	if inner, ok := stores.Log.(*raft.InmemStore); ok {
		stores.Log = &slowLog{InmemStore: inner}
	}
}

func (w *world) delaySyncs(members []*member, d time.Duration) {
	for _, m := range members {
		if m.Config.Memory == nil {
			continue
		}
		if log, ok := clustertest.LogOf(m.Config.Memory).Log.(*slowLog); ok {
			log.syncTime.Store(int64(d))
		}
	}
}

func slowSyncActions() []action {
	syncTimes := []time.Duration{200 * time.Millisecond, 400 * time.Millisecond, time.Second}
	return []action{
		{"slow some disks", 2, func(w *world) {
			slow, d := shuffled(w, w.members)[:1+w.rand.IntN(len(w.members))], pick(w, syncTimes)
			w.fault("each sync takes %v on %v", d, slow)
			w.delaySyncs(slow, d)
		}},
		{"start all nodes on slow disks", 1, func(w *world) {
			w.settle()
			d := pick(w, syncTimes)
			w.fault("all nodes lose power, and start with syncs that take %v", d)
			w.cluster.CrashAll()
			for _, m := range w.members {
				m.installSlowLog()
				w.restart(m)
			}
			w.delaySyncs(w.members, d)
			allEnds.eventually(func() string {
				for _, m := range w.members {
					if err := m.Ready(); err != nil {
						return fmt.Sprintf("%v is not ready on a slow disk: %v", m, err)
					}
				}
				return ""
			})
		}},
	}
}

// withSlowSyncs inserts slow disks into a third of the scripts. They last until the next repair.
func (s script) withSlowSyncs() script {
	if s.seed%3 != 1 || s.setup.hosted || s.setup.onDisk {
		return s
	}
	r, urn := rand.New(rand.NewPCG(s.seed, 9)), urnOf(slowSyncActions())
	s.steps = slices.Clone(s.steps)
	for range 6 {
		s.steps = slices.Insert(s.steps, r.IntN(len(s.steps)), step{urn[r.IntN(len(urn))], r.Uint64()})
	}
	return s
}
