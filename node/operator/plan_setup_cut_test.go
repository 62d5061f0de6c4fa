package operator_test

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A powerSupply fails at a chosen write of the nodes. That write and all later ones are lost.
type powerSupply struct {
	mu         sync.Mutex
	writesLeft int    // negative while no cut is planned
	lostWrite  string // the first write that was lost
	onCut      func()
}

func (p *powerSupply) write(name string) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.writesLeft != 0 {
		p.writesLeft--
		return nil
	}
	if p.lostWrite == "" {
		p.lostWrite = name
		p.onCut()
	}
	return errors.New("the power is off")
}

func (p *powerSupply) cutAfter(writes int) (lostWrite string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.writesLeft = writes
	return p.lostWrite
}

// A poweredLog is a node's Raft store that depends on a powerSupply.
type poweredLog struct {
	*raft.InmemStore
	write func(name string) error
}

func (l poweredLog) ifPowered(name string, write func() error) error {
	if err := l.write(name); err != nil {
		return err
	}
	return write()
}

func (l poweredLog) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

func (l poweredLog) StoreLogs(entries []*raft.Log) error {
	return l.ifPowered("entries", func() error { return l.InmemStore.StoreLogs(entries) })
}

func (l poweredLog) Set(key, value []byte) error {
	return l.ifPowered(string(key), func() error { return l.InmemStore.Set(key, value) })
}

// SetUint64 loses a term silently, since an error would end Raft's main loop and leak the goroutines that wait for it.
func (l poweredLog) SetUint64(key []byte, value uint64) error {
	_ = l.ifPowered(string(key), func() error { return l.InmemStore.SetUint64(key, value) })
	return nil
}

// setUpWithPowerCut cuts the power of all machines after a number of writes to the nodes' files and logs, and then
// repeats the commands as the deployment guide advises. It reports whether the set-up had that many writes.
func setUpWithPowerCut(t *testing.T, writes int) (wasCut bool) {
	ctx, stopCommands := context.WithTimeout(t.Context(), 3*time.Minute)
	defer stopCommands()
	power := &powerSupply{writesLeft: -1, onCut: stopCommands}
	s := newSite(t, nodetest.Options{Configure: func(m *nodetest.Member) {
		if m.Name == "node-0" { // it only provides the network
			return
		}
		write := func(name string) error { return power.write(m.Name + ": " + name) }
		clustertest.OnChange(m.Config.Memory, write)
		clustertest.LogOf(m.Config.Memory).Init().Log = poweredLog{raft.NewInmemStore(), write}
	}})
	s.Members[0].Close()
	power.cutAfter(writes)
	var commands sync.WaitGroup
	for _, f := range s.people[:2] {
		commands.Go(func() { _ = s.run(ctx, f, s.setup, nil) })
	}
	commands.Wait()
	s.CrashAll(s.nodes...)
	lostWrite := power.cutAfter(-1)
	t.Logf("write %d is lost: %s", writes, lostWrite)

	for _, m := range s.nodes {
		m.Start()
	}
	time.Sleep(10 * time.Second) // the nodes close a ceremony whose secrets were only in memory
	for _, m := range s.nodes {
		_, err := s.Socket(m).DeviceInfo(t.Context(), api.DeviceQuery{})
		must(t, err)
		_, err = s.Socket(m).SetupPrepare(t.Context(), api.SetupPrepareRequest{Operators: s.setup.People[:2], Approvals: 2})
		if !errors.Is(err, &api.Error{Code: api.CodeExists}) {
			must(t, err)
		}
	}
	s.both(func(ctx context.Context, f *founder) error { return s.run(ctx, f, s.setup, nil) })
	if !t.Failed() {
		s.checkResult(0, 1, 0)
		_, err := s.nodes[1].CreateKey(t.Context(), node.KeySpec{Name: "ca", Type: hsm.ECDSAP256})
		must(t, err)
	}
	return lostWrite != ""
}

func TestSetupResumesAfterAPowerCut(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	for writes, wasCut := 0, true; wasCut; writes++ {
		// The first writes create the cluster and add a node. Other tests interrupt the later steps too.
		if writes > 45 && writes%12 != 0 {
			continue
		}
		t.Run("", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { wasCut = setUpWithPowerCut(t, writes) })
		})
	}
}
