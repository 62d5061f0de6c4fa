package main

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/rand"
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

// processes returns the configurations of three processes, without anything that they have stored.
func processes(t *testing.T) []config {
	network, dir := transport.NewMemory(), t.TempDir()
	peers := []peer{{"a", "127.0.0.1"}, {"b", "127.0.0.2"}, {"c", "127.0.0.3"}}
	var configs []config
	for i, p := range peers {
		secret := make([]byte, 32)
		rand.Read(secret)
		configs = append(configs, config{
			dir: filepath.Join(dir, p.name), peers: peers, selfID: uint64(i + 1), network: network.Host(p.address),
			sealSource: func(context.Context) (*hsm.Secret, error) { return hsm.NewSecret(bytes.Clone(secret)), nil },
		})
	}
	return configs
}

func start(t *testing.T, configs []config) (all []*notary, nodes []*node.Node) {
	t.Helper()
	for _, c := range configs {
		n, err := open(t.Context(), c)
		if err != nil {
			t.Fatal(err)
		}
		all, nodes = append(all, n), append(nodes, n.custodian)
	}
	return all, nodes
}

func stop(t *testing.T, all []*notary) {
	t.Helper()
	for _, n := range all {
		if err := n.close(); err != nil {
			t.Error(err)
		}
	}
}

// A process whose custodian is in no cluster does not keep the lead.
func TestTheLeadIsHandedOn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all, nodes := start(t, processes(t))
		time.Sleep(10 * time.Second) // until one leads
		leader := slices.IndexFunc(all, func(n *notary) bool { return n.log.MayTransfer() })
		outside := (leader + 1) % len(all)
		name := string("abc"[outside])
		cluster := nodetest.Begin(t, slices.Delete(nodes, outside, outside+1)...)
		if err := all[leader].log.Transfer(t.Context(), name); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		if now := all[outside].log.Leader(); now == "" || now == name {
			t.Errorf("%q leads", now)
		}
		if _, err := cluster.Members[0].CreateKey(t.Context(), node.KeySpec{Name: "notary", Type: hsm.ECDSAP256}); err != nil {
			t.Error(err)
		}
		stop(t, all)
		time.Sleep(time.Minute) // until the last timers of memberlist have ended
	})
}

// Texts are entered and signed at each process. All processes restart, from a snapshot and the entries
// after it, and go on.
func TestNotary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		configs := processes(t)
		all, nodes := start(t, configs)
		cluster := nodetest.Begin(t, nodes...)
		if _, err := cluster.Leader().CreateKey(t.Context(), node.KeySpec{Name: "notary", Type: hsm.ECDSAP256}); err != nil {
			t.Fatal(err)
		}
		entered := 0
		enter := func(n *notary) {
			t.Helper()
			entered++
			text := fmt.Appendf(nil, "text %d", entered)
			number, signature, err := n.registerText(t.Context(), text)
			if err != nil || number != entered {
				t.Fatalf("text %d got number %d: %v", entered, number, err)
			}
			key, err := n.custodian.Key(t.Context(), "notary")
			if err != nil {
				t.Fatal(err)
			}
			if !ecdsa.VerifyASN1(key.Public().(*ecdsa.PublicKey), digest(number, text), signature) {
				t.Errorf("the signature of text %d is wrong", entered)
			}
		}
		for i := range entriesPerSnapshot {
			enter(all[i%3])
		}
		stop(t, all)
		all, _ = start(t, configs)
		for _, n := range all {
			if first, err := n.storage.FirstIndex(); err != nil || first < entriesPerSnapshot {
				t.Errorf("it begins at entry %d, and not with a snapshot: %v", first, err)
			}
			enter(n)
		}
		stop(t, all)
		time.Sleep(time.Minute) // until the last timers of memberlist have ended
	})
}
