package local

import (
	"fmt"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/transport"
)

// gossipState is what gossip believes about the other members. It is only a hint which member to
// try first, and the status shows it.
type gossipState struct {
	mu        sync.Mutex
	lastEvent map[string]transport.GossipEventKind // by node ID

	service *transport.Gossip // nil before it runs
}

// GossipScore is gossip's measure of this node's health: 0 is healthy, and more is worse.
func (n *Node) GossipScore() int {
	b := &n.gossip
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.service == nil {
		return 0
	}
	return b.service.HealthScore()
}

func (b *gossipState) recordEvent(event transport.GossipEvent) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.lastEvent == nil {
		b.lastEvent = map[string]transport.GossipEventKind{}
	}
	if event.Kind != transport.PeerMetaChanged {
		b.lastEvent[event.Name] = event.Kind
	}
}

// isPresumedAlive reports whether a member is believed to answer. It is true for a member that gossip
// has not mentioned yet: trying costs little.
func (b *gossipState) isPresumedAlive(id dkek.NodeID) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	kind, known := b.lastEvent[id.String()]
	return !known || kind == transport.PeerAlive
}

// IsAliveInGossip reports whether gossip has said that a member answers.
func (n *Node) IsAliveInGossip(id dkek.NodeID) bool {
	b := &n.gossip
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.lastEvent[id.String()] == transport.PeerAlive
}

// StartGossip lets this node gossip with the other members, over its streams to them.
func (n *Node) StartGossip(m *Membership) error {
	gossip, err := n.server.StartGossip(transport.GossipConfig{
		Name: n.ID().String(), Meta: []byte(n.config.AdvertiseAddress), Logger: n.config.Logger,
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
			return transport.Peer{Fingerprint: transport.Fingerprint(member.Fingerprint), Addr: NormaliseAddress(member.Addr)}, true
		},
		Notify: n.gossip.recordEvent,
	})
	if err != nil {
		return fmt.Errorf("node: %w", err)
	}
	n.gossip.mu.Lock()
	n.gossip.service = gossip
	n.gossip.mu.Unlock()
	return nil
}

// StopGossip ends what StartGossip began, if anything.
func (n *Node) StopGossip() error {
	n.gossip.mu.Lock()
	gossip := n.gossip.service
	n.gossip.mu.Unlock()
	if gossip == nil {
		return nil
	}
	return gossip.Close()
}
