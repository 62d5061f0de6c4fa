package local

import (
	"fmt"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/transport"
)

// gossipState records which members are alive according to the gossip protocol, a failure detector
// that runs independently of Raft. The information is only a hint, for metrics and as the fallback
// of [Node.IsReachable].
//
// In the gossip protocol, a member's name is its node ID in hexadecimal.
type gossipState struct {
	mu        sync.Mutex                           // guards the other fields
	lastEvent map[string]transport.GossipEventKind // PeerAlive or PeerDead, by gossip name

	service *transport.Gossip // nil until StartGossip has succeeded
}

// GossipScore returns the gossip protocol's estimate of this node's own health. Zero is healthy,
// and the score rises when the node's probes go unanswered. It is zero before [Node.StartGossip].
func (n *Node) GossipScore() int {
	g := &n.gossip
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.service == nil {
		return 0
	}
	return g.service.HealthScore()
}

// recordEvent records that a member was found to be alive or dead. It ignores changes of metadata.
func (g *gossipState) recordEvent(event transport.GossipEvent) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.lastEvent == nil {
		g.lastEvent = map[string]transport.GossipEventKind{}
	}
	if event.Kind != transport.PeerMetaChanged {
		g.lastEvent[event.Name] = event.Kind
	}
}

// isPresumedAlive reports whether a member is alive according to its latest event. A member without
// any event is presumed alive, because trying to reach it costs little.
func (g *gossipState) isPresumedAlive(id dkek.NodeID) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	kind, known := g.lastEvent[id.String()]
	return !known || kind == transport.PeerAlive
}

// IsAliveInGossip reports whether a member is alive according to its latest gossip event. It
// returns false if there has been no event for the member.
func (n *Node) IsAliveInGossip(id dkek.NodeID) bool {
	g := &n.gossip
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.lastEvent[id.String()] == transport.PeerAlive
}

// StartGossip starts the gossip protocol on the node's port, which [Node.Listen] must have opened.
// The gossip peers are the members in the current state of m.
func (n *Node) StartGossip(m *Membership) error {
	service, err := n.server.StartGossip(transport.GossipConfig{
		Name:   n.ID().String(),
		Meta:   []byte(n.config.AdvertiseAddress),
		Logger: n.config.Logger,
		MemberNames: func() []string {
			var names []string
			for member := range m.State.State().Members() {
				names = append(names, member.ID.String())
			}
			return names
		},
		LookUpPeer: func(name string) (transport.Peer, bool) {
			var id dkek.NodeID
			if !DecodeID(id[:], name) {
				return transport.Peer{}, false
			}
			member, ok := m.State.State().Member(id)
			if !ok {
				return transport.Peer{}, false
			}
			return transport.Peer{
				Fingerprint: transport.Fingerprint(member.Fingerprint),
				Addr:        NormaliseAddress(member.Addr),
			}, true
		},
		Notify: n.gossip.recordEvent,
	})
	if err != nil {
		return fmt.Errorf("node: %w", err)
	}

	n.gossip.mu.Lock()
	n.gossip.service = service
	n.gossip.mu.Unlock()
	return nil
}

// StopGossip stops the gossip protocol. It does nothing if the protocol was not started.
func (n *Node) StopGossip() error {
	n.gossip.mu.Lock()
	service := n.gossip.service
	n.gossip.mu.Unlock()
	if service == nil {
		return nil
	}
	return service.Close()
}
