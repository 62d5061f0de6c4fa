package clustertest

import (
	"context"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// WipeMember gives a stopped member an empty data folder and a blank device. Its name, its
// address and its host stay.
func WipeMember(m *nodetest.Member) {
	m.Config.Memory = &node.Memory{}
	m.NewDevice()
}

// JoinAgain starts an emptied member, and lets it join as a new node until it has a vote.
func JoinAgain(t *testing.T, c *nodetest.Cluster, m *nodetest.Member) {
	t.Helper()
	token := c.Token()
	m.Start()
	if err := m.Join(t.Context(), token); err != nil {
		t.Fatal(err)
	}
	c.Eventually("it votes", func() bool {
		row, ok := m.View().Member(m.ID())
		return ok && row.Voter && row.Addr == m.Addr()
	})
}

// Others returns all members except one.
func Others(c *nodetest.Cluster, but *nodetest.Member) []*nodetest.Member {
	var list []*nodetest.Member
	for _, m := range c.Members {
		if m != but {
			list = append(list, m)
		}
	}
	return list
}

// RotateKey rotates a member's key, and waits until every member knows it.
func RotateKey(c *nodetest.Cluster, m *nodetest.Member) {
	c.T.Helper()
	old := m.Fingerprint()
	f, err := MembersOf(m.Node).RotateNodeKey(c.T.Context())
	if err != nil {
		c.T.Fatalf("%s: %v", m.Name, err)
	}
	if f == old || f != m.Fingerprint() {
		c.T.Errorf("%s: the key is %v, was %v, and %v was announced", m.Name, m.Fingerprint(), old, f)
	}
	AwaitNodeKey(c, m)
}

// AwaitNodeKey waits until all members accept only a member's current key, and the former
// one is gone from its folder.
func AwaitNodeKey(c *nodetest.Cluster, m *nodetest.Member) {
	c.T.Helper()
	c.Eventually("everybody knows the key of "+m.Name, func() bool {
		for _, other := range c.Members {
			if other.Node == nil {
				continue
			}
			if row, ok := other.View().Member(m.ID()); !ok || row.Fingerprint != m.Fingerprint() {
				return false
			}
		}
		return NodeKeyCount(m.Node) == 1
	})
}

// NextVersion is the command version of a later build.
const NextVersion = fsm.CommandVersion + 1

// Upgrade makes a member report that it reads commands up to [NextVersion].
func Upgrade(t *testing.T, m *nodetest.Member) {
	t.Helper()
	if err := SetMaxVersion(t.Context(), m.Node, NextVersion); err != nil {
		t.Fatal(err)
	}
}

// SetMaxVersion makes the node report that it reads commands up to this version.
func SetMaxVersion(ctx context.Context, n *node.Node, version uint64) error {
	LocalOf(n).SetMaxVersionForTest(version)
	return DeviceOf(n).ReportIfChanged(ctx)
}
