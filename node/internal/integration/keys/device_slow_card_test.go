package keys_test

import (
	"context"
	"crypto"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// newSlowCard returns a card with the capacity and the times that are reported for a Nitrokey HSM 2. It takes the
// time in generation, a time.Duration, to generate a key pair.
func newSlowCard(t *testing.T, generation *atomic.Int64) *emulatedCard {
	const insInitialise, insSign = 0x50, 0x68
	card := newCard(t, applet.Options{Memory: 40 << 10, Quirks: applet.Quirks{ClearsDKEK: true}})
	card.watch(func(command []byte) ([]byte, error) {
		delay := 27 * time.Millisecond
		switch {
		case command[1] == insGenerate:
			delay = time.Duration(generation.Load())
		case command[1] == insInitialise && len(command) > 7:
			delay = 30 * time.Second
		case command[1] == insSign:
			delay = 600 * time.Millisecond
		}
		time.Sleep(delay)
		return nil, nil
	})
	return card
}

// A client with default settings receives an RSA key that a follower's card takes five minutes to generate. Other
// types time out sooner. RSA-2048 stands in for RSA-4096, to save the test's CPU time.
func TestASlowRSAKeyIsDelivered(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var generation atomic.Int64
		f := clustertest.Start(t, 3, nodetest.Options{Plug: func(member int) nodetest.Opener {
			if member != 1 {
				return nil
			}
			return newSlowCard(t, &generation).open
		}})
		ctx, slow := t.Context(), f.Members[1]
		if f.Leader() == slow {
			t.Fatal("the member with the card must be a follower")
		}
		remote := clustertest.Dial(f.Cluster, f.Operators[0], slow)

		generation.Store(int64(5 * time.Minute))
		request := api.KeyCreateRequest{Name: "slow", Type: string(hsm.RSA2048)}
		_, err := remote.KeyCreate(ctx, request)
		clustertest.Must(t, err)
		key, err := remote.KeyRotate(ctx, api.KeyRequest{Key: "slow"})
		clustertest.Must(t, err)
		if key.Newest != 2 {
			t.Errorf("the newest version is %d, want 2", key.Newest)
		}
		signer, err := remote.Key(ctx, "slow")
		clustertest.Must(t, err)
		signature, err := signer.Sign(nil, clustertest.Digest[:], crypto.SHA256)
		clustertest.Must(t, err)
		clustertest.Verify(t, signer.Public(), signature)

		generation.Store(int64(3 * time.Minute))
		request = api.KeyCreateRequest{Name: "stuck", Type: string(hsm.ECDSAP256)}
		if _, err := remote.KeyCreate(ctx, request); err == nil {
			t.Error("the node waited three minutes for a P-256 key")
		}
	})
}

// The long timeout for a new key does not delay the failover from a node that hangs.
func TestAKeyIsCreatedDespiteAHungNode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		hung := f.Follower()
		remote := clustertest.Dial(f.Cluster, f.Operators[0], hung, f.Leader())
		_, err := remote.KeyCreate(t.Context(), api.KeyCreateRequest{Name: "first", Type: string(hsm.ECDSAP256)})
		clustertest.Must(t, err)
		f.Network.Hang(hung.Host)
		defer f.Network.Resume(hung.Host)

		ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
		defer cancel()
		_, err = remote.KeyRotate(ctx, api.KeyRequest{Key: "first"})
		clustertest.Must(t, err)
	})
}
