package keys_test

import (
	"bytes"
	"context"
	"crypto"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A forwarded use does not wait for a node that does not answer, and the next uses ask
// other nodes first.
func TestAForwardedUseLeavesALateNode(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 5, nodetest.Options{})
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		virtualtime.Sleep(time.Minute)
		m := f.Members[0]
		m.Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
		for what, strike := range map[string]func(){
			"deaf to a peer": func() { f.Network.PartitionOneWay(f.Members[1].Host, m.Host) },
			"a paused peer":  func() { f.Network.Hang(f.Members[1].Host) },
			"a peer whose device hangs": func() {
				f.Members[1].Device.Plan(hsmtest.Plan{Op: hsmtest.OpSign, Times: -1, Flavour: hsmtest.HangBefore})
			},
		} {
			strike()
			if longest, waits := f.MeasureLatency(m); longest >= 2*keys.MinHedgeDelay || waits > 1 {
				t.Errorf("%s: waited %d times, %v at most", what, waits, longest)
			}
			f.Network.HealAll()
			f.Members[1].Device.Heal()
			virtualtime.Sleep(time.Minute)
		}
		m.Device.Heal()
	})
}

// A use may take long in every device. Then not all devices are asked for each use.
func TestASlowUseIsForwardedOnce(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 4, nodetest.Options{})
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		virtualtime.Sleep(time.Minute)
		f.Members[0].Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
		before := 0
		for _, m := range f.Members[1:] {
			m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpSign, Times: -1, Flavour: hsmtest.Slow, Delay: time.Second})
			before += m.Device.Calls(hsmtest.OpSign)
		}
		f.MeasureLatency(f.Members[0])
		after := 0
		for _, m := range f.Members[1:] {
			after += m.Device.Calls(hsmtest.OpSign)
		}
		if more := after - before - 200; more > 2 {
			t.Errorf("devices were asked %d times too often", more)
		}
		f.Members[0].Device.Heal()
	})
}

// The same holds for a slow key among others that are fast and used far more often.
func TestASlowUseAmongFastOnesIsForwardedOnce(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 4, nodetest.Options{})
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		f.Create(f.Leader(), "slow", hsm.AES128)
		virtualtime.Sleep(time.Minute)
		f.Members[0].Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
		asked := func() (calls int) {
			for _, m := range f.Members[1:] {
				calls += m.Device.Calls(hsmtest.OpCMAC)
			}
			return calls
		}
		before := asked()
		for _, m := range f.Members[1:] {
			m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpCMAC, Times: -1, Flavour: hsmtest.Slow, Delay: time.Second})
		}
		const rounds = 5
		for range rounds {
			if _, err := clustertest.Use(t.Context(), f.Members[0].Node, keys.Operation{Key: "slow", Verb: fsm.MAC, Input: []byte("m")}); err != nil {
				t.Error(err)
			}
			f.MeasureLatency(f.Members[0])
		}
		if more := asked() - before - rounds; more > 2 {
			t.Errorf("devices were asked %d times too often", more)
		}
		f.Members[0].Device.Heal()
	})
}

// After one slow answer, later uses do not wait for a node that does not answer.
func TestALateNodeIsLeftAfterASlowUse(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 4, nodetest.Options{})
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		virtualtime.Sleep(time.Minute)
		m := f.Members[0]
		m.Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
		for _, other := range f.Members[1:] {
			other.Device.Plan(hsmtest.Plan{Op: hsmtest.OpSign, Flavour: hsmtest.Slow, Delay: 9 * time.Second})
		}
		if _, err := clustertest.Use(t.Context(), m.Node,
			keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256}); err != nil {
			t.Fatal(err)
		}
		f.Members[1].Device.Plan(hsmtest.Plan{Op: hsmtest.OpSign, Times: -1, Flavour: hsmtest.HangBefore})
		if longest, waits := f.MeasureLatency(m); longest > 6*time.Second || waits > 1 {
			t.Errorf("waited %d times, %v at most", waits, longest)
		}
		m.Device.Heal()
		f.Members[1].Device.Heal()
	})
}

// lingering is a device that may still read a digest after its caller has left.
type lingering struct {
	clustertest.AsHardware
	read chan []byte
}

func (l lingering) Sign(ctx context.Context, slot hsm.Slot, input []byte, o hsm.SignOptions) ([]byte, error) {
	time.Sleep(time.Second)
	l.read <- bytes.Clone(input)
	return l.AsHardware.Sign(ctx, slot, input, o)
}

// A caller that has its signature may reuse the memory of the digest, even if a late
// device is still working on it.
func TestALateDeviceReadsNothingOfItsCallers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		m, read := f.Follower(), make(chan []byte, 10)
		m.Close()
		m.Config.Device.Device = lingering{clustertest.AsHardware{Device: m.Device}, read}
		m.Start()
		virtualtime.Sleep(time.Minute)
		for len(read) > 0 { // digests that upkeep has sent for signing
			<-read
		}
		for _, other := range f.Members {
			if other != m {
				other.Device.Plan(hsmtest.Plan{Op: hsmtest.OpSign, Times: -1, Flavour: hsmtest.Slow, Delay: 3 * keys.MinHedgeDelay / 2})
			}
		}
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpGenerate, Flavour: hsmtest.Slow, Delay: 10 * time.Second})
		made := make(chan error)
		go func() {
			_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "slow", Type: hsm.ECDSAP256})
			made <- err
		}()
		synctest.Wait()
		input := bytes.Clone(clustertest.Digest[:])
		if _, err := clustertest.Use(t.Context(), m.Node, keys.Operation{Key: "k", Verb: fsm.Sign, Input: input, Hash: crypto.SHA256}); err != nil {
			t.Fatal(err)
		}
		clear(input)
		if got := <-read; !bytes.Equal(got, clustertest.Digest[:]) {
			t.Errorf("the device reads %x", got)
		}
		if err := <-made; err != nil {
			t.Error(err)
		}
	})
}

// If a node refuses the caller, no other node is asked: the other may be as far behind as
// the node that forwards the use.
func TestARemovedClientIsRefusedForGood(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 4, nodetest.Options{})
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		f.Client()
		virtualtime.Sleep(time.Minute)
		m, leader := f.Follower(), f.Leader()
		var client local.Caller
		for row := range m.View().Clients() {
			client, _ = clustertest.CallerOf(m.Node, row.Fingerprint)
		}
		m.Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
		f.Network.Partition(m.Host, leader.Host)
		if err := leader.ProposeAs(t.Context(), f.Operators[0].Public().Fingerprint(), &fsm.ClientRemove{Fingerprint: client.Fingerprint}); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(100 * time.Millisecond)
		_, err := clustertest.UseAs(t.Context(), m.Node, client, keys.Operation{Key: "k", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256})
		if !errors.Is(err, node.ErrForbidden) || errors.Is(err, node.ErrNotHere) {
			t.Error(err)
		}
		f.Network.HealAll()
		m.Device.Heal()
	})
}

// If uses were cancelled at some nodes because another node was as slow, these nodes do
// not count as late: the next uses are spread over all.
func TestASlowUseLeavesNoNodeOut(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 4, nodetest.Options{})
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		f.Create(f.Leader(), "slow", hsm.AES128)
		virtualtime.Sleep(time.Minute)
		m, others := f.Members[0], f.Members[1:]
		m.Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
		before := make([]int, len(others))
		for i, other := range others {
			other.Device.Plan(hsmtest.Plan{Op: hsmtest.OpCMAC, Flavour: hsmtest.Slow, Delay: time.Second})
			before[i] = other.Device.Calls(hsmtest.OpSign)
		}
		if _, err := clustertest.Use(t.Context(), m.Node, keys.Operation{Key: "slow", Verb: fsm.MAC, Input: []byte("m")}); err != nil {
			t.Error(err)
		}
		f.MeasureLatency(m)
		for i, other := range others {
			if signed := other.Device.Calls(hsmtest.OpSign) - before[i]; signed < 20 {
				t.Errorf("%s made %d of 200 signatures", other.Name, signed)
			}
		}
		m.Device.Heal()
	})
}

// A node that has not yet learned of a key's clients or rule forwards a use that the others refuse. That says
// nothing about the caller's rights, so the caller must be sent to another node.
func TestAUseThatAnOutdatedNodeForwardsIsNotForbidden(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for name, protect := range map[string]func(ruled, local.Caller){
		"clients": func(r ruled, alice local.Caller) {
			setPolicy(r.Cluster, fsm.KeyPolicyEdit{Clients: []dkek.Fingerprint{alice.Fingerprint}})
		},
		"rule": func(r ruled, _ local.Caller) { r.setRule("k") },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 3, nodetest.Options{Operators: 3})
				f.Create(f.Leader(), "k", hsm.ECDSAP256)
				alice, outdated := clustertest.AddUser(f, "alice", []string{"k"}, fsm.Sign), f.Follower()
				virtualtime.Sleep(time.Second)
				f.Network.Partition(outdated.Host, f.Leader().Host)
				protect(ruled{f.Cluster, t}, alice)
				virtualtime.Sleep(time.Second)
				outdated.Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
				use := keys.Operation{Key: "k", Verb: node.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256}
				_, err := clustertest.UseAs(t.Context(), outdated.Node, alice, use)
				if !errors.Is(err, node.ErrNotHere) || errors.Is(err, node.ErrForbidden) {
					t.Errorf("want ErrNotHere alone: %v", err)
				}
				outdated.Device.Heal()
			})
		})
	}
}
