package raftfsm_test

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/envelope"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/raftfsm"
)

type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *logBuffer) contains(text string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return strings.Contains(b.text.String(), text)
}

// dataKey returns the data key of a row, as it is stored now.
func (s *server) dataKey(row string) (id [16]byte, wrapped []byte) {
	s.t.Helper()
	id = [16]byte(s.rows.get(row)[1:])
	wrapped, err := raftfsm.StoreOf(s.FSM).Get(s.t.Context(), id)
	must(s.t, err)
	return id, wrapped
}

func (s *server) rotate() {
	s.t.Helper()
	_, err := s.node.Client().KeyRotate(s.t.Context(), api.KeyRequest{Key: "rows"})
	must(s.t, err)
}

// rotateBeforeRewrap disables version 1 so that the leader cannot rewrap its data keys, and lets an operator rotate.
func (s *server) rotateBeforeRewrap() {
	s.t.Helper()
	must(s.t, clustertest.ErrOf(s.node.Client().KeyDisable(s.t.Context(), api.KeyRequest{Key: "rows@1"})))
	clustertest.Call(s.cluster, s.cluster.Members[0], api.KeyRotate, api.KeyRequest{Key: "rows"}, nil)
}

// deleteNow deletes key versions with the shortest waiting period, and leaves time for their destruction.
func (s *server) deleteNow(ref string) {
	s.t.Helper()
	must(s.t, clustertest.DeleteAfter(s.t.Context(), s.node, ref, time.Millisecond))
	virtualtime.Sleep(5 * time.Second)
}

func (s *server) expectVersion(number int, state string, dataKeys int) {
	s.t.Helper()
	key, err := s.node.Client().KeyShow(s.t.Context(), api.KeyQuery{Key: "rows"})
	must(s.t, err)
	if v := key.Versions[number-1]; v.State != state || v.DataKeys != dataKeys {
		s.t.Fatalf("version %d is %s with %d data keys, want %s with %d", number, v.State, v.DataKeys, state, dataKeys)
	}
}

// expectWarning checks the status for a warning about data keys that contains want, or for none if want is "".
func (s *server) expectWarning(want string) {
	s.t.Helper()
	socket, err := client.New(client.Config{Addresses: []string{"unix:" + s.name}, DialSocket: s.node.DialSocket})
	must(s.t, err)
	defer socket.Close()
	status, err := socket.ClusterStatus(s.t.Context())
	must(s.t, err)
	got := strings.Join(slices.DeleteFunc(status.Warnings, func(w string) bool { return !strings.Contains(w, "data key") }), "\n")
	if !strings.Contains(got, want) || (want == "" && got != "") {
		s.t.Errorf("the status at %s warns %q, want %q", s.name, got, want)
	}
}

func TestTheLeaderRewrapsAfterARotation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := startServers(t, 3)
		a, b := all[0], all[1]
		a.put("row", "value")
		b.rotate()
		virtualtime.Sleep(100 * time.Millisecond)
		a.expectVersion(2, api.VersionEnabled, 1)
		a.deleteNow("rows@1")
		a.expectVersion(1, api.VersionDestroyed, 0)
		b.expect("row", "value")
		b.expectWarning("")
	})
}

func TestAFailedRewrapIsReportedAndRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		a.put("row", "value")
		a.rotateBeforeRewrap()
		a.expectWarning("nodectl key enable rows@VERSION")
		a.member.Device.Plan(hsmtest.Plan{Op: hsmtest.OpOpen, Err: hsm.ErrDecryption, Times: 1000})
		must(t, clustertest.ErrOf(a.node.Client().KeyEnable(t.Context(), api.KeyRequest{Key: "rows@1"})))
		virtualtime.Sleep(time.Minute)
		a.expectWarning("")
		virtualtime.Sleep(5 * time.Minute)
		a.expectWarning("have not been rewrapped since the last rotation: rows@1 (1 data key)")
		if !a.logged.contains("cannot rewrap the data keys") {
			t.Error("the failure was not logged")
		}
		a.member.Device.Heal()
		virtualtime.Sleep(2 * time.Minute)
		a.expectVersion(2, api.VersionEnabled, 1)
		a.expectWarning("")
	})
}

func TestAKeyWithARuleIsNotRewrappedUnasked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		a.put("row", "value")
		rule, err := clustertest.OpenKeyRule(t.Context(), a.node, "rows", 1, nil, node.CeremonyOptions{})
		must(t, err)
		a.cluster.Approve(rule.ID, 1)
		a.cluster.Done(rule.ID)
		clustertest.WithApprovals(a.cluster, func() error {
			_, err := a.node.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "rows"})
			return err
		})
		virtualtime.Sleep(6 * time.Minute)
		a.expectWarning("the program must call Rewrap itself")
		if a.logged.contains("cannot rewrap") {
			t.Error("the leader tried to rewrap")
		}
	})
}

func TestADeletionWaitsForTheDataKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := startServers(t, 3)
		a, b, c := all[0], all[1], all[2]
		a.put("row", "value")
		a.rotateBeforeRewrap()
		must(t, a.createKey("other"))
		a.deleteNow("rows@1")
		a.deleteNow("other")
		if !a.node.IsVersionDestroyed("other", 1) {
			t.Error("the deletion of another key waits too")
		}
		a.transferTo(b)
		virtualtime.Sleep(40 * time.Second)
		b.expectVersion(1, api.VersionPending, 1)
		c.expectWarning("the deletion of key versions waits, because they wrap data keys of the host program: rows@1")

		// Follow the advice. The new leader rewraps, although another one saw the rotation.
		must(t, clustertest.ErrOf(b.node.Client().KeyUndelete(t.Context(), api.KeyRequest{Key: "rows@1"})))
		must(t, clustertest.ErrOf(b.node.Client().KeyEnable(t.Context(), api.KeyRequest{Key: "rows@1"})))
		virtualtime.Sleep(2 * time.Second)
		b.deleteNow("rows@1")
		b.expectVersion(1, api.VersionDestroyed, 0)
		c.expect("row", "value")
		c.expectWarning("")
	})
}

func TestAWriteMovesItsDataKeyOffADeletedVersion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		a.put("before", "one")
		a.rotateBeforeRewrap()
		a.deleteNow("rows@1")
		a.put("after", "two")
		virtualtime.Sleep(40 * time.Second)
		a.expectVersion(1, api.VersionDestroyed, 0)
		a.expectVersion(2, api.VersionEnabled, 1)
	})
}

func TestADataKeyThatRacesWithTheDestruction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		a.put("row", "value")
		id, underOld := a.dataKey("row")
		a.rotateAndRewrap()

		// A Put has checked version 1, and commits only after the deletion.
		lock := raftfsm.KeysLockOf(a.FSM)
		must(t, lock.Acquire(t.Context()))
		a.deleteNow("rows@1")
		must(t, raftfsm.PutUnchecked(t.Context(), a.FSM, id, underOld))
		lock.Release()
		virtualtime.Sleep(5 * time.Second)
		a.expectVersion(1, api.VersionPending, 1)

		if raftfsm.StoreOf(a.FSM).Put(t.Context(), id, underOld) == nil {
			t.Error("a data key was stored under a deleted version")
		}
	})
}

func TestTheLastVersionThatWrapsDataKeysCannotBeDeleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		refused := func(ref string) {
			t.Helper()
			err := clustertest.DeleteAfter(t.Context(), a.node, ref, time.Millisecond)
			if err == nil || !strings.Contains(err.Error(), "wraps 1 data key of the host program") {
				t.Fatalf("%s: %v", ref, err)
			}
		}
		a.put("row", "value")
		refused("rows")
		refused("rows@1")
		a.rotateBeforeRewrap()
		a.deleteNow("rows@1")
		refused("rows")
		refused("rows@2") // the data key is under version 1, and needs another version to move to
		must(t, clustertest.ErrOf(a.node.Client().KeyUndelete(t.Context(), api.KeyRequest{Key: "rows@1"})))
		must(t, clustertest.ErrOf(a.node.Client().KeyEnable(t.Context(), api.KeyRequest{Key: "rows@1"})))
		a.expect("row", "value")
	})
}

// A deletion from an older release, or one that overtakes the first data key, is not refused.
func TestAWholeKeyThatWrapsDataKeysIsNotDestroyed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		a.put("row", "value")
		_, err := clustertest.LocalOf(a.node).ProposeAsSelf(t.Context(), &fsm.KeyDelete{Name: "rows", After: 1})
		must(t, err)
		virtualtime.Sleep(2 * time.Minute)
		a.expectVersion(1, api.VersionPending, 1)
		a.expectWarning("the deletion of key versions waits")
		if a.set(t.Context(), "pending", nil) == nil {
			t.Error("a write was accepted under a deleted key")
		}
		must(t, clustertest.ErrOf(a.node.Client().KeyUndelete(t.Context(), api.KeyRequest{Key: "rows"})))
		a.expect("row", "value")
	})
}

func TestAValueUnderADestroyedVersionIsNotStored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		a.put("row", "value")
		sealed, err := a.Seal(t.Context(), []byte("late"), []byte("late"))
		must(t, err)
		id, underOld := a.dataKey("row")
		a.rotateAndRewrap()
		a.deleteNow("rows@1")
		must(t, raftfsm.PutUnchecked(t.Context(), a.FSM, id, underOld)) // as release 0.6.0 can leave it
		_, err = a.Propose(t.Context(), setEntry("late", sealed), sealed)
		if !errors.Is(err, raftfsm.ErrVersionDestroyed) || a.rows.get("late") != nil {
			t.Errorf("a value that was sealed before the destruction: %v", err)
		}
	})
}

func TestAnUnusableDataKeyBlocksNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, ctx := startServers(t, 1)[0], t.Context()
		a.put("row", "old")
		_, underOld := a.dataKey("row")
		a.rotateAndRewrap()
		a.deleteNow("rows@1")
		for i := range byte(8) { // as release 0.6.0 can leave them
			must(t, raftfsm.PutUnchecked(ctx, a.FSM, [16]byte{i}, underOld))
		}
		a.expectWarning("destroyed key versions wrap data keys of the host program: rows@1 (8 data keys)")
		if count, err := a.Rewrap(ctx); count != 1 || !errors.Is(err, raftfsm.ErrVersionDestroyed) {
			t.Errorf("rewrapped %d data keys: %v", count, err)
		}
		backup := a.backup().Bytes()
		if !a.logged.contains("LoadBackup would refuse it") {
			t.Error("Backup did not warn")
		}

		// A damaged data key is reported in preference, and is never skipped.
		id, intact := a.dataKey("row")
		damaged := bytes.Clone(intact)
		damaged[len(damaged)-1] ^= 1
		must(t, raftfsm.PutUnchecked(ctx, a.FSM, [16]byte{0}, damaged))
		if count, err := a.Rewrap(ctx); count != 1 || !errors.Is(err, envelope.ErrOpen) || errors.Is(err, raftfsm.ErrVersionDestroyed) {
			t.Errorf("rewrapped %d data keys beside a damaged one: %v", count, err)
		}
		skip := raftfsm.LoadOptions{SkipDestroyed: true}
		if _, err := a.LoadBackupWith(ctx, a.backup(), skip); !errors.Is(err, envelope.ErrOpen) {
			t.Errorf("a backup with a damaged data key: %v", err)
		}
		must(t, raftfsm.PutUnchecked(ctx, a.FSM, [16]byte{0}, underOld))

		a.put("row", "new")
		if err := a.LoadBackup(ctx, bytes.NewReader(backup)); !errors.Is(err, raftfsm.ErrVersionDestroyed) {
			t.Errorf("a load without the option: %v", err)
		}
		a.expect("row", "new")
		if skipped, err := a.LoadBackupWith(ctx, bytes.NewReader(backup), skip); skipped != 8 || err != nil {
			t.Fatalf("skipped %d data keys: %v", skipped, err)
		}
		a.expect("row", "old")
		a.expectWarning("")
		if loadedID, _ := a.dataKey("row"); loadedID != id {
			t.Error("the row has another data key")
		}
		a.rotateAndRewrap()
	})
}

func TestABackupOutlivesTheVersionOfItsDataKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		a.put("row", "old")
		backup := a.backup()
		a.put("row", "new")
		a.rotateAndRewrap()
		a.deleteNow("rows@1")
		must(t, a.LoadBackup(t.Context(), backup))
		a.expect("row", "old")
		a.expectVersion(2, api.VersionEnabled, 1)
	})
}

// Until the cluster is restored, the node serves its state from before the rollback, in which the version is destroyed.
func TestNoLossIsReportedBetweenARestoreAndTheResumption(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		a.put("row", "old")
		backup := a.backup()
		a.rotateAndRewrap()
		a.deleteNow("rows@1")
		must(t, a.RestoreBackup(t.Context(), backup))
		a.expectWarning("")
	})
}
