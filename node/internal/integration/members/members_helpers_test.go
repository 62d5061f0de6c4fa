package members_test

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/transport"
)

// looksAt reports whether this node would look for a member at an address.
func looksAt(n *node.Node, id dkek.NodeID, addr string) bool {
	m, ok := clustertest.MembersOf(n).Directory.MemberByID(id)
	return ok && slices.Contains(clustertest.MembersOf(n).Directory.AddressBook.CandidateAddrs(id, m.Addr), addr)
}

// letsIn reports whether the owner of a key may speak Raft with this node.
func letsIn(n *node.Node, f dkek.Fingerprint) bool {
	return clustertest.MembersOf(n).Directory.IsMember(transport.Fingerprint(f))
}

// copyMemory copies a data folder in memory that has no snapshot yet, like somebody who
// takes an image of the disk.
func copyMemory(t *testing.T, m *node.Memory) *node.Memory {
	t.Helper()
	taken := &node.Memory{}
	clustertest.FilesOf(m).CopyTo(clustertest.FilesOf(taken))
	from, to := clustertest.LogOf(m).Init(), clustertest.LogOf(taken).Init()
	if list, err := from.Snapshots.List(); err != nil || len(list) > 0 {
		t.Fatalf("%d snapshots, %v", len(list), err)
	}
	last, err := from.Log.LastIndex()
	if err != nil {
		t.Fatal(err)
	}
	for index := uint64(1); index <= last; index++ {
		var entry raft.Log
		if err := from.Log.GetLog(index, &entry); err != nil {
			t.Fatal(err)
		}
		if err := to.Log.StoreLog(&entry); err != nil {
			t.Fatal(err)
		}
	}
	term, err := from.Log.GetUint64([]byte("CurrentTerm"))
	err = errors.Join(err, to.Log.SetUint64([]byte("CurrentTerm"), term))
	for _, key := range []string{"Vote", "Owner"} {
		value, missing := from.Log.Get([]byte(key))
		if missing == nil {
			err = errors.Join(err, to.Log.Set([]byte(key), bytes.Clone(value)))
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	return taken
}
