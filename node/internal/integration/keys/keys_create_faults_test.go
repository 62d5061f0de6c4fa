package keys_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// TestEveryDeviceFaultInACreation lets each operation of the device fail once: not done, and
// done but reported as failed. Afterwards there is a key, or there is none and nothing is
// left in the device. If the outcome is unknown, a repeated request gets an answer.
func TestEveryDeviceFaultInACreation(t *testing.T) {
	t.Parallel()
	ops := []hsmtest.Op{hsmtest.OpInfo, hsmtest.OpGenerate, hsmtest.OpWrap, hsmtest.OpUnwrap, hsmtest.OpSign, hsmtest.OpECDH, hsmtest.OpDelete, hsmtest.OpSync,
		hsmtest.OpList}
	for _, op := range ops {
		for _, flavour := range []hsmtest.Flavour{hsmtest.NotDone, hsmtest.DoneButFailed} {
			t.Run(fmt.Sprintf("%s %d", op, flavour), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := clustertest.Start(t, 1, nodetest.Options{})
					m := f.Members[0]
					f.Create(m, "before", hsm.ECDSAP256)
					m.Device.Plan(hsmtest.Plan{Op: op, Flavour: flavour})
					spec := node.KeySpec{Name: "k", Type: hsm.ECDSAP256, RequestID: clustertest.RequestID(7)}
					_, err := m.CreateKey(t.Context(), spec)
					if errors.Is(err, node.ErrOutcomeUnknown) {
						_, err = m.CreateKey(t.Context(), spec)
						if err != nil {
							t.Fatalf("retry: %v", err)
						}
					}
					if _, committed := m.View().Key("k"); committed != (err == nil) {
						t.Fatalf("the key is in the state: %v; create said: %v", committed, err)
					}
					m.Device.Heal()
					f.AwaitReconciled(m)
					if err != nil {
						f.Create(m, "k", hsm.ECDSAP256)
					}
					f.CheckSign(m, "k")
					f.CheckSign(m, "before")
				})
			})
		}
	}
}

func TestCrashAfterGenerate(t *testing.T) { // 17
	t.Parallel()
	for _, op := range []hsmtest.Op{hsmtest.OpWrap, hsmtest.OpUnwrap, hsmtest.OpSign, hsmtest.OpDelete} {
		t.Run(string(op), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 1, smallDevice)
				m := f.Members[0]
				f.Create(m, "before", hsm.ECDSAP256)
				f.CrashDuring(m, hsmtest.Plan{Op: op}, func(ctx context.Context) {
					if _, err := m.CreateKey(ctx, node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err == nil {
						t.Error("a key was acknowledged")
					}
				})
				if n := len(f.Objects(m)); n < 2 {
					t.Fatalf("%d objects: the crash must leave one", n)
				}
				m.Start()
				f.AwaitReconciled(m)
				f.Create(m, "k", hsm.ECDSAP256)
				f.CheckSign(m, "k")
				f.CheckSign(m, "before")
			})
		})
	}
}

func TestCrashBeforeTheAcknowledgement(t *testing.T) { // 19
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		spec := node.KeySpec{Name: "k", Type: hsm.ECDSAP256, RequestID: clustertest.RequestID(7)}
		f.CrashDuring(m, hsmtest.Plan{Op: hsmtest.OpSync}, func(ctx context.Context) {
			f.Eventually("the key is committed", func() bool { _, ok := m.View().Key("k"); return ok || m.Device.Calls(hsmtest.OpSync) == 0 })
			if _, err := m.CreateKey(ctx, spec); !errors.Is(err, node.ErrOutcomeUnknown) {
				t.Errorf("create: %v", err)
			}
		})
		m.Start()
		f.Leader()
		first, _ := m.View().Key("k")
		f.AwaitDevice(m)
		key, err := m.CreateKey(t.Context(), spec)
		if err != nil {
			t.Fatalf("retry: %v", err)
		}
		if again, _ := m.View().Key("k"); first == nil || again.ID != first.ID || key.Version() != 1 {
			t.Fatal("the retry made another key")
		}
		f.AwaitReconciled(m)
		f.CheckSign(m, "k")
	})
}

// TestProposalOfUnknownOutcome cuts off a leader that has the proposal in its own log:
// the leader does not know whether it will be committed.
func TestProposalOfUnknownOutcome(t *testing.T) { // 18
	testtier.Long(t)
	t.Parallel()
	for _, retry := range []bool{false, true} {
		t.Run(fmt.Sprintf("retry %v", retry), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 3, nodetest.Options{})
				m := f.Leader()
				m.Device.Hook(func(call hsmtest.Call) {
					if call.Op == hsmtest.OpSync {
						f.Network.Isolate(m.Host)
					}
				}, nil)
				ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
				defer cancel()
				spec := node.KeySpec{Name: "k", Type: hsm.ECDSAP256, RequestID: clustertest.RequestID(7)}
				_, err := m.CreateKey(ctx, spec)
				if err == nil {
					return // it was committed before the network was cut, so the outcome is known
				}
				var unknown *node.OutcomeUnknownError
				if !errors.As(err, &unknown) || unknown.Request != spec.RequestID {
					t.Fatalf("create: %v", err)
				}
				if n := len(f.Objects(m)); n != 1 {
					t.Fatalf("%d objects: an object of unknown outcome is kept", n)
				}
				m.Device.Hook(nil, nil)
				f.Network.HealAll()
				if retry {
					f.Eventually("the retry is answered", func() bool {
						_, err := m.CreateKey(t.Context(), spec)
						return err == nil || errors.Is(err, fsm.Conflict)
					})
				}
				for _, member := range f.Members {
					f.AwaitReconciled(member)
				}
				if _, ok := m.View().Key("k"); ok {
					f.CheckSign(m, "k")
				}
			})
		})
	}
}

func TestCrashBetweenAbortAndDeletion(t *testing.T) { // 20
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, smallDevice)
		m := f.Members[0]
		f.CrashDuring(m, hsmtest.Plan{Op: hsmtest.OpWrap}, func(ctx context.Context) {
			m.CreateKey(ctx, node.KeySpec{Name: "k", Type: hsm.ECDSAP256, RequestID: clustertest.RequestID(7)})
		})
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpDelete, Times: -1})
		m.Start()
		f.Eventually("the abort is committed", func() bool { _, ok := m.View().Aborted(clustertest.RequestID(7)); return ok })
		synctest.Wait()
		if n := len(f.Objects(m)); n != 1 {
			t.Fatalf("%d objects", n)
		}
		m.Crash()
		m.Device.Heal()
		m.Start()
		f.AwaitReconciled(m)
	})
}

func TestCrashBetweenDestroyAndDeletion(t *testing.T) { // 21
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Policy: fsm.Policy{Copies: 3}})
		m := f.Follower()
		f.Create(m, "k", hsm.ECDSAP256)
		f.Create(m, "other", hsm.ECDSAP256)
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpDelete, Times: -1})
		if err := clustertest.DeleteAfter(t.Context(), m.Node, "k", 5*time.Minute); err != nil {
			t.Fatal(err)
		}
		key, _ := m.View().Key("k")
		state := func() fsm.VersionState {
			version, _ := f.Leader().View().Version(key.ID, 1)
			return version.State
		}
		virtualtime.Sleep(4 * time.Minute)
		if state() != fsm.Pending {
			t.Fatalf("before its time the version is %s", state())
		}
		virtualtime.Sleep(2 * time.Minute)
		f.Eventually("destroyed by the others", func() bool {
			stone, ok := f.Leader().View().Tombstone(key.ID, 1)
			return ok && len(stone.Awaiting) == 1 && stone.Awaiting[0] == m.ID()
		})
		m.Crash()
		m.Device.Heal()
		m.Start()
		f.Eventually("destroyed", func() bool { return state() == fsm.Destroyed })
		for _, member := range f.Members {
			f.AwaitReconciled(member)
			f.CheckSign(member, "other")
		}
		if _, err := m.Key(t.Context(), "k"); err != nil {
			t.Fatal(err) // its public half must still be visible
		}
		dead, _ := m.Key(t.Context(), "k")
		if _, err := dead.WithContext(t.Context()).Sign(nil, clustertest.Digest[:], clustertest.SignerOpts(dead)); !errors.Is(err, fsm.WrongState) {
			t.Fatalf("sign with a destroyed key: %v", err)
		}
	})
}
