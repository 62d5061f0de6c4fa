package api_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/sha256"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// hedgeDelay is how long a client waits for a key operation before it also sends the request to the next node.
const hedgeDelay = 150 * time.Millisecond

// Whatever happens to the node that a client asks, another node signs soon, and later
// requests go to that one at once.
func TestNobodyWaitsForANodeInTrouble(t *testing.T) {
	testtier.Long(t)
	always := func(op hsmtest.Op, flavour hsmtest.Flavour, err error) hsmtest.Plan {
		return hsmtest.Plan{Op: op, Times: -1, Flavour: flavour, Err: err}
	}
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		asked, peer := c.Members[0], c.Members[1]
		if _, err := c.Leader().CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
			t.Fatal(err)
		}
		for _, trouble := range []struct {
			name   string
			strike func()
		}{
			{"none", func() {}},
			{"cut off", func() { c.Network.Partition(asked.Host, peer.Host); c.Network.Partition(asked.Host, c.Members[2].Host) }},
			{"deaf to a peer", func() { c.Network.PartitionOneWay(peer.Host, asked.Host) }},
			{"paused", func() { c.Network.Hang(asked.Host) }},
			{"device gone", func() { asked.Device.Plan(always("", hsmtest.NotDone, hsm.ErrGone)) }},
			{"device gone, deaf to a peer", func() {
				asked.Device.Plan(always("", hsmtest.NotDone, hsm.ErrGone))
				c.Network.PartitionOneWay(peer.Host, asked.Host)
			}},
			{"device hangs", func() { asked.Device.Plan(always(hsmtest.OpSign, hsmtest.HangBefore, nil)) }},
		} {
			key, err := c.Client().Key(t.Context(), "k")
			if err != nil {
				t.Fatal(err)
			}
			trouble.strike()
			waited := 0
			for range 250 {
				began, digest := time.Now(), sha256.Sum256([]byte(trouble.name))
				signature, err := key.Sign(nil, digest[:], crypto.SHA256)
				if err != nil || !ecdsa.VerifyASN1(key.Public().(*ecdsa.PublicKey), digest[:], signature) {
					t.Errorf("%s: %v", trouble.name, err)
				}
				if took := time.Since(began); took >= 2*hedgeDelay {
					t.Errorf("%s: a signature took %v", trouble.name, took)
					break
				} else if took >= hedgeDelay {
					waited++
				}
				virtualtime.Sleep(20 * time.Millisecond)
			}
			if waited > 1 {
				t.Errorf("%s: %d signatures waited for the node", trouble.name, waited)
			}
			c.Network.HealAll()
			asked.Device.Heal()
			virtualtime.Sleep(time.Minute)
		}
	})
}

// A node whose new device has no DKEK yet refuses to use a key that only certain clients may
// use: other nodes would not accept its word about the caller. The client asks the next node
// itself.
func TestAUseGoesOnFromABlankDevice(t *testing.T) {
	testtier.Long(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		remote := c.Client()
		spec := node.KeySpec{Name: "k", Type: hsm.ECDSAP256}
		for row := range c.Leader().View().Clients() {
			spec.Clients = append(spec.Clients, row.Fingerprint)
		}
		if _, err := c.Leader().CreateKey(t.Context(), spec); err != nil {
			t.Fatal(err)
		}
		c.Members[0].Crash()
		c.Members[0].NewDevice()
		c.Members[0].Start()
		virtualtime.Sleep(time.Minute)
		key, err := remote.Key(t.Context(), "k")
		if err != nil {
			t.Fatal(err)
		}
		digest := sha256.Sum256(nil)
		if _, err := key.Sign(nil, digest[:], crypto.SHA256); err != nil {
			t.Error(err)
		}
	})
}
