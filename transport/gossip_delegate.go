package transport

import (
	"bytes"
	"fmt"

	"github.com/hashicorp/memberlist"
)

// A gossipDelegate implements the callbacks through which hashicorp/memberlist, the gossip library,
// consults and notifies a [Gossip]. memberlist calls several of them while it holds its own lock,
// so they must not block or call back into memberlist, and must copy any data that they retain.
type gossipDelegate struct{ gossip *Gossip }

// NotifyAlive is called before memberlist processes a claim that a node is alive. If it returns an
// error, memberlist ignores the claim. Any member can make such a claim about any name, so
// NotifyAlive rejects oversized metadata, names of non-members, and unexpected addresses.
func (d gossipDelegate) NotifyAlive(node *memberlist.Node) error {
	g := d.gossip
	if len(node.Meta) > MaxGossipMetaSize {
		return fmt.Errorf("transport: gossip: ignoring an announcement of node %q: metadata is too large", node.Name)
	}
	if node.Name != g.config.Name {
		if _, ok := g.config.LookUpPeer(node.Name); !ok {
			return fmt.Errorf("transport: gossip: %q: %w", node.Name, ErrNotMember)
		}
	}

	// Within memberlist, a node's address is a placeholder that is derived from its name (see
	// [placeholderAddr]). If a forged claim with another address were accepted, memberlist could reject
	// the node's own claims as an address conflict.
	want := placeholderFor(node.Name)
	if !node.Addr.Equal(want.ip()) || node.Port != placeholderPort {
		return fmt.Errorf("transport: gossip: ignoring an announcement of node %q with the wrong address", node.Name)
	}
	return nil
}

// NotifyJoin is called when a node is first seen, and when a dead node becomes reachable again. It
// queues an event for [GossipConfig.Notify], unless the node is this one.
func (d gossipDelegate) NotifyJoin(node *memberlist.Node) {
	g := d.gossip
	if node.Name == g.config.Name {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.alive[node.Name] = true
	g.enqueueEvent(PeerAlive, node.Name, node.Meta)
}

// NotifyLeave is called when a node has been declared dead or has announced that it is leaving.
// Both cases are reported as [PeerDead].
func (d gossipDelegate) NotifyLeave(node *memberlist.Node) {
	g := d.gossip
	if node.Name == g.config.Name {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.alive, node.Name)
	g.enqueueEvent(PeerDead, node.Name, node.Meta)
}

// NotifyUpdate is called when a node's metadata has changed. Unlike the two methods above, it does
// not update Gossip.alive, so it needs no lock.
func (d gossipDelegate) NotifyUpdate(node *memberlist.Node) {
	if node.Name != d.gossip.config.Name {
		d.gossip.enqueueEvent(PeerMetaChanged, node.Name, node.Meta)
	}
}

// NodeMeta returns the metadata that this node publishes. If that is longer than limit, it returns
// nil instead, because memberlist would panic.
func (d gossipDelegate) NodeMeta(limit int) []byte {
	d.gossip.mu.Lock()
	defer d.gossip.mu.Unlock()
	if len(d.gossip.meta) > limit {
		return nil
	}
	return bytes.Clone(d.gossip.meta)
}

// The remaining methods of memberlist.Delegate exchange application-defined messages and state,
// which this package does not use.

func (gossipDelegate) NotifyMsg([]byte)                  {}
func (gossipDelegate) GetBroadcasts(int, int) [][]byte   { return nil }
func (gossipDelegate) LocalState(bool) []byte            { return nil }
func (gossipDelegate) MergeRemoteState(_ []byte, _ bool) {}

var (
	_ memberlist.Delegate      = gossipDelegate{}
	_ memberlist.EventDelegate = gossipDelegate{}
	_ memberlist.AliveDelegate = gossipDelegate{}
)
