package nodetest

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/node"
)

// Begin bootstraps a cluster with a proven DKEK from one or more nodes that the caller has
// opened, for example nodes that are embedded in its own program and use that program's log.
//
// The caller must close the nodes. In a synctest bubble it must then sleep for a minute, so that
// their remaining timers expire. The cluster's Members have only Node and Name set, and cannot be
// started, crashed or closed.
func Begin(t testing.TB, nodes ...*node.Node) *Cluster {
	t.Helper()
	c := &Cluster{T: t, Operators: []*Operator{NewOperator("operator-0")}}
	options := node.InitOptions{Name: "test", Operators: []node.Operator{c.Operators[0].Public()}}
	var refused []error // on a program's log, all refuse except the leader
	for _, n := range nodes {
		_, err := n.Init(t.Context(), options)
		if err == nil {
			c.addOnceVoter(n)
			break
		}
		refused = append(refused, err)
	}
	if c.Members == nil {
		t.Fatalf("init: %v", errors.Join(refused...))
	}
	for _, n := range nodes {
		if n == c.Members[0].Node {
			continue
		}
		if err := n.Join(t.Context(), c.Token()); err != nil {
			t.Fatalf("join: %v", err)
		}
		c.addOnceVoter(n)
	}
	c.CreateDKEK()
	return c
}

// addOnceVoter waits until a node votes, and adds it to the members.
func (c *Cluster) addOnceVoter(n *node.Node) {
	c.T.Helper()
	c.Eventually("the node at "+n.Addr()+" votes", func() bool {
		row, ok := n.View().Member(n.ID())
		if ok && row.Voter {
			c.Members = append(c.Members, &Member{Node: n, Name: row.Name})
		}
		return ok && row.Voter
	})
}
