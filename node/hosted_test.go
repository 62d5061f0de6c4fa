package node_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// The custodians use the log of the program. Keys are made and used, and outlive the node
// that made them, next to entries of the program.
func TestCustodiansOnAHostsLog(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.StartWith(t, 3, nodetest.Options{Hosted: true})
		maker := cluster.Follower()
		if _, err := cluster.Leader().Embedder.Count(); err != nil {
			t.Fatal(err)
		}
		if _, err := maker.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
			t.Fatal(err)
		}
		cluster.Leader().Crash()
		key, err := cluster.Leader().Key(t.Context(), "k")
		if err != nil {
			t.Fatal(err)
		}
		digest := sha256.Sum256([]byte("row 1"))
		if _, err := key.WithContext(t.Context()).Sign(nil, digest[:], crypto.SHA256); err != nil {
			t.Fatal(err)
		}
		if n, err := cluster.Leader().Embedder.Count(); err != nil || n != 2 {
			t.Errorf("the host counts %d (%v), want 2", n, err)
		}
	})
}

// The custodians' section of a host's snapshot is read exactly to its end. A member that
// restarts, or that fell behind, continues from it.
func TestAHostsSnapshot(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.StartWith(t, 3, nodetest.Options{Hosted: true})
		if _, err := cluster.Leader().CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
			t.Fatal(err)
		}
		for _, m := range cluster.Members {
			if err := m.Embedder.Raft.Snapshot().Error(); err != nil {
				t.Fatal(err)
			}
			m.Restart()
		}
		cluster.Eventually("the key is there again", func() bool {
			_, err := cluster.Follower().Key(t.Context(), "k")
			return err == nil
		})
	})
}

// A key that is needed to read the host's own log is available before that log, on every
// member after a power cut and even after years. Only the program itself can use it then.
func TestAKeyBeforeTheHostsLog(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.StartWith(t, 3, nodetest.Options{Hosted: true})
		if _, err := cluster.Leader().CreateKey(t.Context(), node.KeySpec{Name: "log", Type: hsm.AES256}); err != nil {
			t.Fatal(err)
		}
		ciphertexts := map[*nodetest.Member][]byte{}
		for _, m := range cluster.Members {
			sealed, err := m.Encrypt(t.Context(), "log", []byte("a data key"), []byte(m.Name))
			if err != nil {
				t.Fatal(err)
			}
			ciphertexts[m] = sealed.Ciphertext
			if err := m.KeepState(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		cluster.CrashAll()
		virtualtime.Sleep(3 * 365 * 24 * time.Hour)
		for _, m := range cluster.Members {
			called := false
			m.BeforeLog = func(n *node.Node) {
				called = true
				key, err := n.Key(t.Context(), "log")
				if err != nil {
					t.Fatal(err)
				}
				plain, err := n.Decrypt(t.Context(), key.Name(), ciphertexts[m], []byte(m.Name))
				if err != nil || string(plain) != "a data key" {
					t.Errorf("%s: %q, %v", m.Name, plain, err)
				}
				if _, err := n.CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.AES256}); !errors.Is(err, node.ErrNoLeader) {
					t.Errorf("a key is made without a log: %v", err)
				}
			}
			m.Start()
			if !called {
				t.Error("the log began first")
			}
		}
		if _, err := cluster.Leader().CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.AES256}); err != nil {
			t.Error(err)
		}
	})
}

// meddler is a host's log that can do anything with an entry.
type meddler struct {
	node.HostLog
	append func(ctx context.Context, log node.HostLog, entry []byte) (uint64, any, error)
}

func (m meddler) Append(ctx context.Context, entry []byte) (uint64, any, error) {
	return m.append(ctx, m.HostLog, entry)
}

// Whatever a host does to the entries, every acknowledged key exists exactly once, and
// all members agree.
func TestAHostThatMeddles(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for name, meddle := range clustertest.SampleCases(t, map[string]func(context.Context, node.HostLog, []byte) (uint64, any, error){
		"drops": func(ctx context.Context, log node.HostLog, entry []byte) (uint64, any, error) {
			if rand.IntN(3) == 0 {
				return 0, nil, errors.New("who knows")
			}
			return log.Append(ctx, entry)
		},
		"says nothing of what it did": func(ctx context.Context, log node.HostLog, entry []byte) (uint64, any, error) {
			index, result, err := log.Append(ctx, entry)
			if rand.IntN(3) == 0 {
				return 0, nil, errors.New("who knows")
			}
			return index, result, err
		},
		"repeats": func(ctx context.Context, log node.HostLog, entry []byte) (uint64, any, error) {
			if rand.IntN(2) == 0 {
				log.Append(ctx, entry)
			}
			return log.Append(ctx, entry)
		},
		"reorders": func(ctx context.Context, log node.HostLog, entry []byte) (uint64, any, error) {
			time.Sleep(rand.N(200 * time.Millisecond))
			return log.Append(ctx, entry)
		},
		"answers with its own": func(ctx context.Context, log node.HostLog, entry []byte) (uint64, any, error) {
			index, result, err := log.Append(ctx, entry)
			if rand.IntN(3) == 0 {
				return index, "OK", err
			}
			return index, result, err
		},
	}) {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
				for _, m := range f.Members {
					m.Embedder.Meddle = func(log node.HostLog) node.HostLog { return meddler{log, meddle} }
					m.Restart()
					f.AwaitDevice(m)
				}
				const count = 12
				var making sync.WaitGroup
				for i := range count {
					making.Go(func() { f.Create(f.Members[i%3], fmt.Sprintf("key-%d", i), hsm.Ed25519) })
				}
				making.Wait()
				for i := range count {
					f.CheckSign(f.Members[(i+1)%3], fmt.Sprintf("key-%d", i))
				}
				f.Eventually("all agree", func() bool {
					digest := f.Leader().View().Digest()
					return !slices.ContainsFunc(f.Members, func(m *nodetest.Member) bool { return m.View().Digest() != digest })
				})
				keys := 0
				for range f.Leader().View().Keys("", "") {
					keys++
				}
				if keys != count {
					t.Errorf("%d keys, want %d", keys, count)
				}
			})
		})
	}
}

// All members ignore entries that a host forges in the custodians' name.
func TestAHostThatForges(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		f.Create(f.Leader(), "before", hsm.Ed25519)
		leader := f.Leader()
		foreign, err := fsm.Encode(fsm.Command{
			Header: fsm.Header{Request: clustertest.RequestID(1), Time: leader.Now().UnixMilli(),
				Actor: fsm.Actor{Who: leader.Fingerprint(), Node: leader.ID()}},
			Body: &fsm.TokenCreate{Name: "a way in", Expires: leader.Now().Add(time.Hour).UnixMilli()},
		})
		if err != nil {
			t.Fatal(err)
		}
		for _, entry := range [][]byte{nil, {0}, {1, 1}, make([]byte, 100), []byte("a row of the host's"), foreign} {
			if err := leader.Embedder.Raft.Apply(nodetest.Tag(entry), time.Second).Error(); err != nil {
				t.Fatal(err)
			}
		}
		for range leader.View().Tokens() {
			t.Error("a member made a join token")
		}
		f.Create(f.Follower(), "after", hsm.Ed25519)
		for _, m := range f.Members {
			f.CheckSign(m, "before")
			f.CheckSign(m, "after")
		}
	})
}

// The host decides who is a member. Without a time of grace, a member that the host removes
// is no longer a custodian, and the others continue.
func TestAMemberThatTheHostRemoves(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startHosted(t, 4, -1)
		f.Create(f.Leader(), "key", hsm.Ed25519)
		gone := f.Follower()
		id := gone.ID()
		if err := f.Leader().Embedder.RemoveServer(raft.ServerID(gone.Name), 0, time.Second).Error(); err != nil {
			t.Fatal(err)
		}
		f.Eventually("it is no member", func() bool {
			_, ok := f.Leader().View().Removed(id)
			return ok
		})
		gone.Crash()
		f.Create(f.Leader(), "after", hsm.Ed25519)
		f.CheckSign(f.Follower(), "key")
		reshare := clustertest.OpenReshare(t, f.Leader(), node.CeremonyOptions{})
		f.Approve(reshare, 1)
		f.Done(reshare)
		if row := clustertest.AwaitProven(t, f.Cluster, 2); row.Plan.HolderIndex(id) >= 0 || len(row.Plan.Holders) != 3 {
			t.Errorf("holders after the reshare: %v", row.Plan.Holders)
		}
	})
}

// A device that takes five seconds for each operation delays neither the host's own
// entries nor its elections.
func TestASlowDeviceAndTheHost(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		for _, m := range f.Members {
			m.Device.Hook(func(hsmtest.Call) { time.Sleep(5 * time.Second) }, nil)
		}
		term := f.Leader().Embedder.CurrentTerm()
		var making sync.WaitGroup
		ctx, cancel := context.WithCancel(t.Context())
		for i := range 9 {
			making.Go(func() { f.Members[i%3].CreateKey(ctx, node.KeySpec{Name: fmt.Sprintf("key-%d", i), Type: hsm.Ed25519}) })
		}
		longest := time.Duration(0)
		for range 1000 {
			start := time.Now()
			if _, err := f.Leader().Embedder.Count(); err != nil {
				t.Fatal(err)
			}
			longest = max(longest, time.Since(start))
			virtualtime.Sleep(20 * time.Millisecond)
		}
		if now := f.Leader().Embedder.CurrentTerm(); longest > 100*time.Millisecond || now != term {
			t.Errorf("an entry of the host's took %v, and term %d became %d", longest, term, now)
		}
		cancel()
		making.Wait()
		for _, m := range f.Members {
			m.Device.Hook(nil, nil)
		}
	})
}

// Idle custodians write almost nothing into the host's log.
func TestIdleCustodiansLeaveTheHostsLogAlone(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		virtualtime.Sleep(time.Minute)
		before := f.Leader().Embedder.LastIndex()
		virtualtime.Sleep(10 * time.Minute)
		if entries := f.Leader().Embedder.LastIndex() - before; entries > 200 { // a barrier every ten seconds from each member
			t.Errorf("%d entries in ten minutes", entries)
		}
	})
}

// A command that this build does not know stops the custodians, but not the host. The
// host keeps the command for a build that knows it.
func TestAnUnknownCommandSealsCustodyAlone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		for _, m := range f.Members {
			clustertest.Upgrade(t, m)
		}
		f.Eventually("the next version is enabled", func() bool {
			_, err := f.Leader().Client().ClusterUpgrade(t.Context(), api.UpgradeRequest{})
			return err == nil
		})
		for _, m := range f.Members {
			f.Eventually("the next version is in force", func() bool {
				cluster, _ := m.View().Cluster()
				return cluster.Version == clustertest.NextVersion || m.Err() != nil
			})
		}
		if err := f.Leader().Embedder.Raft.Apply(nodetest.Tag([]byte("of the next version")), time.Second).Error(); err != nil {
			t.Fatal(err)
		}
		for _, m := range f.Members {
			<-m.Done()
			if err := m.Err(); !errors.Is(err, fsm.ErrUnknownKind) {
				t.Errorf("%s stopped: %v", m.Name, err)
			}
		}
		count := func() {
			t.Helper()
			f.Eventually("the host goes on", func() bool {
				return slices.ContainsFunc(f.Members, func(m *nodetest.Member) bool { _, err := m.Embedder.Count(); return err == nil })
			})
		}
		count()
		m := f.Members[0]
		if err := m.Embedder.Raft.Snapshot().Error(); err != nil {
			t.Fatal(err)
		}
		var section bytes.Buffer
		if _, err := m.Embedder.Replica.Snapshot().WriteTo(&section); err != nil {
			t.Fatal(err)
		}
		if !bytes.Contains(section.Bytes(), []byte("of the next version")) {
			t.Error("the host's snapshot lacks what this build could not apply")
		}
		again := node.NewReplica()
		if err := again.Restore(&section); err != nil || section.Len() > 0 {
			t.Errorf("read again: %v, %d bytes left", err, section.Len())
		}
		count()
	})
}

// A host that is restored from a backup also puts back its custodians. They notice it and
// change nothing. When operators approve it, they continue in a new incarnation. Keys
// that were made after the backup are kept aside and never deleted.
func TestAHostThatIsPutBack(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		f.Create(f.Leader(), "before", hsm.Ed25519)
		snapshot := f.Leader().Embedder.Raft.Snapshot()
		if err := snapshot.Error(); err != nil {
			t.Fatal(err)
		}
		for i := range 3 {
			f.Create(f.Members[i], fmt.Sprintf("since-%d", i), hsm.Ed25519)
		}
		virtualtime.Sleep(time.Minute)
		meta, backup, err := snapshot.Open()
		if err != nil {
			t.Fatal(err)
		}
		if err := f.Leader().Embedder.Raft.Restore(meta, backup, time.Minute); err != nil {
			t.Fatal(err)
		}
		for _, m := range f.Members {
			if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.Ed25519}); err == nil || !strings.Contains(err.Error(), "rolled back") {
				t.Errorf("%s: a key is made in a state that was put back: %v", m.Name, err)
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			if _, err := m.Client().KeyDisable(ctx, api.KeyRequest{Key: "before"}); err == nil || ctx.Err() != nil {
				t.Errorf("%s: a key is disabled in a state that was put back: %v", m.Name, err)
			}
			cancel()
			f.CheckSign(m, "before")
			f.CheckSign(m, "since-1") // the node still has it
		}
		f.Eventually("it has noticed that itself", func() bool {
			return clustertest.LocalOf(f.Members[1].Node).HostRestoredErr() != nil
		})
		// If a host ends before its leader has learned that the host has entries after
		// the restored snapshot, the leader sends that snapshot forever: hashicorp/raft
		// up to 1.8.0 does, see snapshotAlignedLog.
		virtualtime.Sleep(time.Second)
		f.Members[1].Restart() // a restart does not help either
		if _, err := f.Members[1].CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.Ed25519}); err == nil {
			t.Error("a key is made after a restart in a state that was put back")
		}
		f.Eventually("it is ready, as keys can be used", func() bool { return f.Members[1].Ready() == nil })
		if _, err := f.Members[1].Key(t.Context(), "before"); err != nil && strings.Contains(err.Error(), "try again shortly") {
			t.Errorf("status does not say that operators must act: %v", err)
		}

		operator := f.Operators[0]
		b := clustertest.NewBrowser(t, f.Cluster, operator.Key)
		refused := b.Post(f.Members[1], "/v1/keys", api.KeyCreateRequest{Name: "new", Type: "ed25519"})
		clustertest.WantCode(t, refused, api.CodeWrongState)
		if said := refused.APIError(); !strings.Contains(said.Hint, "nodectl cluster restore") {
			t.Errorf("the error does not say what to do: %+v", said)
		}
		f.NewIncarnation(t)
		for _, m := range f.Members {
			f.Create(m, "new-"+m.Name, hsm.Ed25519)
			f.CheckSign(m, "before")
			f.CheckSign(m, "since-1")
		}
	})
}

// The leader after a host was put back may never have had the lost entries. The other
// members know about them, even after new entries have brought the state beyond its
// former position.
func TestALeaderThatKnowsNothingOfWhatIsGone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		f.Create(f.Leader(), "before", hsm.Ed25519)
		unaware := f.Follower()
		snapshot := f.Leader().Embedder.Raft.Snapshot()
		if err := snapshot.Error(); err != nil {
			t.Fatal(err)
		}
		unaware.Crash()
		f.Create(f.Leader(), "since", hsm.Ed25519)
		f.Eventually("both have it", func() bool { return f.Leader().View().Digest() == f.Follower().View().Digest() })
		meta, backup, err := snapshot.Open()
		if err != nil {
			t.Fatal(err)
		}
		if err := f.Leader().Embedder.Raft.Restore(meta, backup, time.Minute); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(10 * time.Second) // a request with the lost entries may still wait for its connection
		unaware.Start()
		f.Eventually("it leads", func() bool {
			f.Leader().Embedder.LeadershipTransferToServer(raft.ServerID(unaware.Name), raft.ServerAddress(unaware.Host+":7300")).Error()
			return f.Leader() == unaware
		})
		f.Create(unaware, "new", hsm.Ed25519)
		for _, m := range f.Members {
			if m == unaware {
				continue
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			var back *node.HostRestoredError
			if _, err := m.Client().KeyDisable(ctx, api.KeyRequest{Key: "before"}); !errors.As(err, &back) {
				t.Errorf("%s changes a state that was put back: %v", m.Name, err)
			}
			cancel()
		}
	})
}
