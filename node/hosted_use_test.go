package node_test

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// stuck is a host's log that takes no entry while held is true.
type stuck struct {
	node.HostLog
	held *atomic.Bool
}

func (s stuck) Append(ctx context.Context, entry []byte) (uint64, any, error) {
	if s.held.Load() {
		<-ctx.Done()
		return 0, nil, ctx.Err()
	}
	return s.HostLog.Append(ctx, entry)
}

func (s stuck) Barrier(ctx context.Context) error {
	if s.held.Load() {
		<-ctx.Done()
		return ctx.Err()
	}
	return s.HostLog.Barrier(ctx)
}

// If the log of a program has a leader and gives no barrier, it may wait for a key. So the program
// itself may use keys by an old state. Nobody else may, and a member without a leader uses none.
func TestOnlyTheProgramUsesKeysByAnOldState(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var ahead atomic.Int64
		var held atomic.Bool
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true, Now: func(int) time.Time { return time.Now().Add(time.Duration(ahead.Load())) }})
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		alice := clustertest.AddUser(f, "alice", []string{"k"}, fsm.Sign)
		for _, m := range f.Members {
			m.Embedder.Meddle = func(log node.HostLog) node.HostLog { return stuck{log, &held} }
			m.Restart()
			f.CheckSign(m, "k")
		}
		m := f.Follower()
		other := local.Caller{Kind: local.CallerMember, Fingerprint: f.Leader().Fingerprint(), Name: f.Leader().Name}
		use := func(caller local.Caller) error {
			_, err := clustertest.UseAs(t.Context(), m.Node, caller,
				keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256})
			return err
		}
		virtualtime.Sleep(time.Minute) // a quorum confirms its state
		held.Store(true)
		ahead.Store(int64(48 * time.Hour))
		if err := use(clustertest.Self(m.Node)); err != nil {
			t.Errorf("the program: %v", err)
		}
		start := time.Now()
		if _, err := m.Client().Random(t.Context(), 8); err != nil || time.Since(start) > 0 {
			t.Errorf("random bytes for the program after %v: %v", time.Since(start), err)
		}
		for name, caller := range map[string]local.Caller{"a client": alice, "another node": other} {
			if err := use(caller); !errors.Is(err, node.ErrStale) {
				t.Errorf("%s: %v", name, err)
			}
		}
		f.Network.Isolate(m.Host)
		f.Eventually("it has no leader", func() bool { return m.Embedder.Leader() == "" })
		if err := use(clustertest.Self(m.Node)); !errors.Is(err, node.ErrStale) {
			t.Errorf("the program of a member that is cut off: %v", err)
		}
		m.Restart()
		f.Network.Isolate(m.Host)
		if err := use(clustertest.Self(m.Node)); !errors.Is(err, node.ErrNoLeader) {
			t.Errorf("after a restart: %v", err)
		}
	})
}

// A key that was disabled while a member was away is not used there once its log gives barriers.
func TestAProgramThatComesBackUsesNoDisabledKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		m := f.Follower()
		f.CheckSign(m, "k")
		m.Crash()
		for i := range 100 { // more than Raft sends in one message
			if _, err := f.Leader().Client().KeyLabels(t.Context(), api.KeyLabelsRequest{Key: "k", Labels: map[string]string{"n": fmt.Sprint(i)}}); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := f.Leader().Client().KeyDisable(t.Context(), api.KeyRequest{Key: "k"}); err != nil {
			t.Fatal(err)
		}
		f.Network.Delay(f.Leader().Host, m.Host, 100*time.Millisecond)
		m.Start()
		f.Eventually("its log has a leader", func() bool { return m.Embedder.Leader() != "" })
		if key, _ := m.View().Key("k"); key == nil {
			t.Fatal("the member has not kept its state")
		} else if version, _ := m.View().Version(key.ID, 1); version.State != fsm.Enabled {
			t.Fatal("the member knows already that the key is disabled")
		}
		if _, err := clustertest.Use(t.Context(), m.Node,
			keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256}); !errors.Is(err,
			fsm.WrongState) {
			t.Errorf("a disabled key is used: %v", err)
		}
	})
}
