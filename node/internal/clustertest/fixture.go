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
	f := &Fixture{Cluster: nodetest.StartWith(t, n, options), T: t}
	for _, m := range f.Members {
		f.AwaitDevice(m)
	}
	return f
}

// Provision opens and approves the ceremony that puts the DKEK into a member's blank device.
func (f *Fixture) Provision(m *nodetest.Member) {
	f.T.Helper()
	opened, err := CeremoniesOf(m.Node).OpenProvision(f.T.Context(), node.CeremonyOptions{})
	if err != nil {
		f.T.Fatalf("open provision: %v", err)
	}
	f.Approve(opened.ID, 1)
	f.Done(opened.ID)
}

// AwaitDevice waits until a member's device can be used.
func (f *Fixture) AwaitDevice(m *nodetest.Member) {
	f.T.Helper()
	f.Eventually(m.Name+"'s device is ready", func() bool {
		row, ok := m.View().Member(m.ID())
		return ok && row.Device != nil && row.Device.State == string(hsm.Ready) && ObjectSummary(m.Node).Slots > 0
	})
}

// Create makes a key at a member.
func (f *Fixture) Create(m *nodetest.Member, name string, keyType hsm.KeyType) *node.Key {
	f.T.Helper()
	key, err := m.CreateKey(f.T.Context(), node.KeySpec{Name: name, Type: keyType, Usage: fsm.SupportedVerbs(keyType)})
	if err != nil {
		f.T.Fatalf("create %s: %v", name, err)
	}
	return key
}

// Objects returns what is really in a member's device.
func (f *Fixture) Objects(m *nodetest.Member) []hsm.Object {
	f.T.Helper()
	pin := hsm.NewSecret([]byte(nodetest.PIN))
	if err := m.Device.Unwrapped().Login(f.T.Context(), pin); err != nil {
		f.T.Fatal(err)
	}
	objects, err := m.Device.Unwrapped().List(f.T.Context())
	if err != nil {
		f.T.Fatal(err)
	}
	return objects
}
