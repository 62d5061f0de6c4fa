package clustertest

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Fixture is a cluster with a DKEK, for tests of keys and devices.
type Fixture struct {
	*nodetest.Cluster
	T testing.TB
}

// Start starts a cluster of n members, and waits until their devices can be used.
func Start(t testing.TB, n int, options nodetest.Options) *Fixture {
	t.Helper()
	l := &Fixture{Cluster: nodetest.StartWith(t, n, options), T: t}
	for _, m := range l.Members {
		l.Ready(m)
	}
	return l
}

// Provision opens and approves the ceremony that puts the DKEK into a member's blank device.
func (l *Fixture) Provision(m *nodetest.Member) {
	l.T.Helper()
	opened, err := m.OpenProvision(l.T.Context(), node.CeremonyOptions{})
	if err != nil {
		l.T.Fatalf("open provision: %v", err)
	}
	l.Approve(opened.ID, 1)
	l.Done(opened.ID)
}

// Ready waits until a member's device can be used.
func (l *Fixture) Ready(m *nodetest.Member) {
	l.T.Helper()
	l.Eventually(m.Name+"'s device is ready", func() bool {
		row, ok := m.View().Member(m.ID())
		return ok && row.Device != nil && row.Device.State == string(hsm.Ready) && CountedObjects(m.Node).Slots > 0
	})
}

// Create makes a key at a member.
func (l *Fixture) Create(m *nodetest.Member, name string, keyType hsm.KeyType) *node.Key {
	l.T.Helper()
	key, err := m.CreateKey(l.T.Context(), node.KeySpec{Name: name, Type: keyType, Usage: fsm.Usable(keyType)})
	if err != nil {
		l.T.Fatalf("create %s: %v", name, err)
	}
	return key
}

// Objects returns what is really in a member's device.
func (l *Fixture) Objects(m *nodetest.Member) []hsm.Object {
	l.T.Helper()
	pin := hsm.NewSecret([]byte(nodetest.PIN))
	if err := m.Device.Unwrapped().Login(l.T.Context(), pin); err != nil {
		l.T.Fatal(err)
	}
	objects, err := m.Device.Unwrapped().List(l.T.Context())
	if err != nil {
		l.T.Fatal(err)
	}
	return objects
}
