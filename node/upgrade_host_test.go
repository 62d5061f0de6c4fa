package node_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A database that exists gets custodians: its members are upgraded one after the other while it
// takes writes. Then a cluster begins, and its values are encrypted.
func TestADatabaseThatExistsGetsCustodians(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startPrograms(t)
		g.write("before")
		for _, p := range g.members {
			if err := p.raft.Snapshot().Error(); err != nil {
				t.Fatal(err)
			}
		}
		g.write("after the snapshot")

		writing, stop := context.WithCancel(t.Context())
		var writer sync.WaitGroup
		var written atomic.Int64
		writer.Go(func() {
			for ; writing.Err() == nil; time.Sleep(100 * time.Millisecond) {
				for _, group := range g.running() {
					if group.Apply([]byte(fmt.Sprintf("rrow %d", written.Load())), time.Second).Error() == nil {
						written.Add(1)
						break
					}
				}
			}
		})
		for i, p := range g.members {
			g.kill(p)
			old := g.leader()
			virtualtime.Sleep(time.Second)
			if err := old.raft.Snapshot().Error(); err != nil {
				t.Fatal(err)
			}
			virtualtime.Sleep(time.Second)
			g.start(p, true)
			g.eventually(p.name+" has what was written meanwhile", func() bool { return slices.Contains(p.table(), fmt.Sprintf("row %d", written.Load()-1)) })
			if i == 0 && (old.replica != nil || p.received.Load() == 0) {
				t.Error("no new build was sent a snapshot of an old one")
			}
		}
		stop()
		writer.Wait()
		g.write("upgraded")

		before := g.leader().raft.LastIndex()
		virtualtime.Sleep(10 * time.Minute)
		if now := g.leader().raft.LastIndex(); now != before {
			t.Errorf("custodians without a cluster wrote %d entries into the log", now-before)
		}
		var nodes []*node.Node
		for _, p := range g.members {
			if p.unknown > 0 {
				t.Errorf("an old build of %s got %d entries that it does not know", p.name, p.unknown)
			}
			nodes = append(nodes, p.node)
		}

		nodetest.Begin(t, nodes...)
		if _, err := g.leader().node.CreateKey(t.Context(), node.KeySpec{Name: "values", Type: hsm.AES256}); err != nil {
			t.Fatal(err)
		}
		var keys dataKeys
		sealed, err := keys.sealer(t, g.leader().node, "values").Seal(t.Context(), []byte("a value"), nil)
		if err != nil {
			t.Fatal(err)
		}
		for _, p := range g.members {
			if err := p.raft.Snapshot().Error(); err != nil {
				t.Fatal(err)
			}
			g.kill(p)
			g.start(p, true)
			g.eventually(p.name+" reads the value", func() bool {
				value, err := keys.sealer(t, p.node, "values").Open(t.Context(), sealed, nil)
				return err == nil && string(value) == "a value"
			})
			if rows := p.table(); rows[0] != "before" || !slices.Contains(rows, "upgraded") {
				t.Errorf("%s has lost rows", p.name)
			}
		}
	})
}

// A cluster began although one member of the host had an old build. A member that is restored from the
// snapshot of that build lacks the beginning, and cannot join. It says why, and what mends it.
func TestAMemberRestoredByAnOldBuild(t *testing.T) {
	t.Parallel()
	for name, known := range map[string]bool{"before it joins": true, "while it joins": false} {
		t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { restoredByAnOldBuild(t, known) }) })
	}
}

func restoredByAnOldBuild(t *testing.T, known bool) {
	g := startPrograms(t)
	first, old, late := g.members[0], g.members[1], g.members[2]
	lead := func(p *program) {
		t.Helper()
		g.eventually(p.name+" leads", func() bool {
			if leader := g.leader(); leader != p {
				leader.raft.LeadershipTransferToServer(raft.ServerID(p.name), raft.ServerAddress(p.host+":7300")).Error()
			}
			return g.leader() == p
		})
	}
	g.kill(first)
	g.start(first, true)
	lead(first)
	g.kill(late)
	cluster := nodetest.Begin(t, first.node)
	lead(old)
	g.write("since")
	if err := old.raft.Snapshot().Error(); err != nil {
		t.Fatal(err)
	}
	g.write("after the snapshot")
	g.start(late, true)
	g.eventually("it got the snapshot", func() bool { return late.received.Load() > 0 && slices.Contains(late.table(), "after the snapshot") })
	lead(first)
	const why = "a build without keycustodian"
	token := cluster.Token()
	if !known {
		if err := late.node.Join(t.Context(), token); err != nil {
			t.Fatal(err)
		}
	}
	virtualtime.Sleep(time.Second)
	if known {
		if err := late.node.Join(t.Context(), token); !errors.Is(err, fsm.WrongState) || !strings.Contains(err.Error(), why) {
			t.Errorf("it joins: %v", err)
		}
		return
	}
	_, used := late.node.Encrypt(t.Context(), "k", nil, nil)
	for what, err := range map[string]error{"Ready": late.node.Ready(), "a use": used} {
		if err == nil || !strings.Contains(err.Error(), why) || strings.Contains(err.Error(), "majority") {
			t.Errorf("%s: %v", what, err)
		}
	}

	// What the error recommends.
	g.kill(late, old)
	g.start(old, true)
	lead(first)
	if err := first.raft.RemoveServer(raft.ServerID(late.name), 0, time.Second).Error(); err != nil {
		t.Fatal(err)
	}
	late.log, late.snapshots = raft.NewInmemStore(), raft.NewInmemSnapshotStore()
	g.start(late, true)
	if err := first.raft.AddVoter(raft.ServerID(late.name), raft.ServerAddress(late.host+":7300"), 0, time.Second).Error(); err != nil {
		t.Fatal(err)
	}
	g.eventually("it has the state", func() bool {
		_, ok := late.node.View().Member(late.node.ID())
		return ok
	})
}
