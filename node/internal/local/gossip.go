package local

import (
	"fmt"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/transport"
)

// neighbours is what gossip believes about the other members. It is only a hint which member to
// try first, and the status shows it.
type neighbours struct {
	mu   sync.Mutex
	last map[string]transport.GossipKind // by node ID

	gossip *transport.Gossip // nil before it runs
}

// GossipScore is gossip's measure of this node's health: 0 is healthy, and more is worse.
func (n *Node) GossipScore() int {
	b := &n.neighbours
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.gossip == nil {
		return 0
	}
	return b.gossip.Score()
}

func (b *neighbours) note(event transport.GossipEvent) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.last == nil {
		b.last = map[string]transport.GossipKind{}
	}
	if event.Kind != transport.PeerMeta {
		b.last[event.Name] = event.Kind
	}
}

// answers reports whether a member is believed to answer. It is true for a member that gossip
// has not mentioned yet: trying costs little.
func (b *neighbours) answers(id dkek.NodeID) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	kind, known := b.last[id.String()]
	return !known || kind == transport.PeerAlive
}

// GossipSaysAlive reports whether gossip has said that a member answers.
func (n *Node) GossipSaysAlive(id dkek.NodeID) bool {
	b := &n.neighbours
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.last[id.String()] == transport.PeerAlive
}

// StartGossip lets this node gossip with the other members, over its streams to them.
func (n *Node) StartGossip(m *Membership) error {
	gossip, err := n.server.Gossip(transport.GossipConfig{
		Name: n.ID().String(), Meta: []byte(n.config.Advertise), Logger: n.config.Logger,
		Members: func() []string {
			var names []string
			for member := range m.State.State().Members() {
				names = append(names, member.ID.String())
			}
			return names
		},
		Peer: func(name string) (transport.Peer, bool) {
			var id dkek.NodeID
			if !DecodeID(id[:], name) {
				return transport.Peer{}, false
			}
			member, ok := m.State.State().Member(id)
			if !ok {
				return transport.Peer{}, false
			}
			return transport.Peer{Fingerprint: transport.Fingerprint(member.Fingerprint), Addr: PlainAddress(member.Addr)}, true
		},
		Notify: n.neighbours.note,
	})
	if err != nil {
		return fmt.Errorf("node: %w", err)
	}
	n.neighbours.mu.Lock()
	n.neighbours.gossip = gossip
	n.neighbours.mu.Unlock()
	return nil
}

// StopGossip ends what StartGossip began, if anything.
func (n *Node) StopGossip() error {
	n.neighbours.mu.Lock()
	gossip := n.neighbours.gossip
	n.neighbours.mu.Unlock()
	if gossip == nil {
		return nil
	}
	return gossip.Close()
}
