package keys_test

import (
	"crypto"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A use for one device waits there, however little the others have to do.
func TestAUseForOneDeviceStaysThere(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const takes = 10 * time.Millisecond
		f := startSlow(t, newSlowDevice(takes, 1), newSlowDevice(takes, 1), newSlowDevice(takes, 1))
		remote := f.Client()
		request := api.SignRequest{Key: "k", Inputs: [][]byte{clustertest.Digest[:], clustertest.Digest[:]}, Hash: api.SHA256, Here: true}
		uses := func() (all []int64) {
			for _, d := range f.devices {
				all = append(all, d.uses.Load())
			}
			return all
		}
		answer, err := remote.Do(t.Context(), api.KeySign, request, nil)
		if err != nil {
			t.Fatal(err)
		}
		before := uses()
		var callers sync.WaitGroup
		for range 4 {
			callers.Go(func() {
				if _, err := remote.Do(t.Context(), api.KeySign, request, nil); err != nil {
					t.Error(err)
				}
			})
		}
		callers.Wait()
		for i, now := range uses() {
			want := int64(0)
			if f.Members[i].ID().String() == answer.Node {
				want = 8
			}
			if made := now - before[i]; made != want {
				t.Errorf("device %d made %d signatures, not %d", i, made, want)
			}
		}
	})
}

// If that device fails, no other one is asked.
func TestAUseForOneDeviceFailsWithIt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 2, nodetest.Options{})
		m := f.Members[0]
		f.Create(m, "k", hsm.ECDSAP256)
		everywhere(f, "k")
		gone := hsmtest.Plan{Op: hsmtest.OpSign, Err: hsm.ErrGone}
		m.Device.Plan(gone, gone)
		use := keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256}
		if used, err := clustertest.Use(t.Context(), m.Node, use); err != nil || used.Node == m.ID() {
			t.Errorf("the other device: %v", err)
		}
		use.Here = true
		if _, err := clustertest.Use(t.Context(), m.Node, use); !errors.Is(err, hsm.ErrGone) {
			t.Errorf("the device that is gone: %v", err)
		}
	})
}
