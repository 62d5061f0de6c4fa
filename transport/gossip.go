package transport

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// GossipConfig configures a [Gossip]. Meta and Logger are optional.
type GossipConfig struct {
	// Name identifies this node in gossip. In practice it is the node's ID in hexadecimal.
	Name string

	// Meta is the metadata that this node publishes to the other members, in practice its address.
	// It may have at most [MaxGossipMetaSize] bytes.
	Meta []byte

	// MemberNames returns the names of the cluster's members. It may include this node. Members
	// that gossip does not consider alive are contacted every few seconds.
	MemberNames func() []string

	// LookUpPeer returns the fingerprint and address of the named member, or false if there is no
	// such member. It may be called under memberlist's lock, so it must not block or call methods
	// of the Gossip.
	LookUpPeer func(name string) (Peer, bool)

	// Notify is called for each event, one at a time. It may block. Events are queued in the
	// meantime, and the oldest are dropped if the queue overflows.
	Notify func(GossipEvent)

	// Logger receives memberlist's log output at level Debug. If nil, nothing is logged.
	Logger *slog.Logger
}

// validateAndSetDefaults checks the configuration and fills in the default for Logger.
func (c *GossipConfig) validateAndSetDefaults() error {
	switch {
	case c.Name == "" || len(c.Name) > maxGossipNameLen:
		return fmt.Errorf("transport: gossip: node name must be 1 to %d bytes, got %d", maxGossipNameLen, len(c.Name))
	case len(c.Meta) > MaxGossipMetaSize:
		return fmt.Errorf("transport: gossip: metadata must be at most %d bytes, got %d",
			MaxGossipMetaSize, len(c.Meta))
	case c.MemberNames == nil || c.LookUpPeer == nil || c.Notify == nil:
		return errors.New("transport: gossip: MemberNames, LookUpPeer and Notify must all be set")
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return nil
}

// A GossipEventKind is the type of change that a [GossipEvent] reports.
type GossipEventKind int

const (
	PeerAlive       GossipEventKind = iota + 1 // the member is reachable, for the first time or again
	PeerDead                                   // the member is considered unreachable, or has left
	PeerMetaChanged                            // the member has published new metadata
)

func (k GossipEventKind) String() string {
	switch k {
	case PeerAlive:
		return "alive"
	case PeerDead:
		return "dead"
	case PeerMetaChanged:
		return "meta"
	}
	return fmt.Sprintf("GossipKind(%d)", int(k))
}

// A GossipEvent reports a change in the state of another member. It is only a hint: any member can
// spread false information about any other, so verify an event before acting on it.
type GossipEvent struct {
	Kind GossipEventKind
	Name string // the member's GossipConfig.Name
	Meta []byte // a copy of the member's metadata, which the receiver may retain
}

// Gossip detects which members are reachable, and distributes a small piece of metadata for each of
// them. It runs hashicorp/memberlist over the authenticated connections of a [Server], so it needs
// no port or key of its own, and only members can take part.
//
// Peers are dialled by name, through [GossipConfig.LookUpPeer]. memberlist nevertheless requires an IP
// address for each node, so it receives a placeholder that is derived from the node's name.
type Gossip struct {
	config    GossipConfig
	list      *memberlist.Memberlist
	transport *gossipTransport
	events    chan GossipEvent // waiting to be passed to config.Notify
	cancel    context.CancelFunc
	wg        sync.WaitGroup

	mu    sync.Mutex      // guards meta and alive
	meta  []byte          // the metadata that this node currently publishes
	alive map[string]bool // the names of the other members that are considered alive
}

// StartGossip starts gossiping with the other members. The caller must not run more than one Gossip
// on a server at a time, and must close the Gossip before it closes the server.
func (s *Server) StartGossip(config GossipConfig) (*Gossip, error) {
	if err := config.validateAndSetDefaults(); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(s.ctx)
	g := &Gossip{
		config: config,
		events: make(chan GossipEvent, maxQueuedGossipEvents),
		cancel: cancel,
		meta:   bytes.Clone(config.Meta),
		alive:  map[string]bool{},
	}
	g.transport = newGossipTransport(ctx, s, config)

	list, err := memberlist.Create(g.memberlistConfig(s))
	if err != nil {
		cancel()
		g.transport.Shutdown()
		return nil, fmt.Errorf("transport: gossip: %w", err)
	}
	g.list = list
	g.wg.Go(func() { g.deliverEvents(ctx) })
	g.wg.Go(func() { runPeriodically(ctx, gossipRejoinInterval, func() { g.rejoinAbsentMembers(ctx) }) })
	return g, nil
}

// memberlistConfig returns the configuration that connects memberlist to g and g.transport.
func (g *Gossip) memberlistConfig(server *Server) *memberlist.Config {
	listConfig := memberlist.DefaultLANConfig()
	listConfig.Name = g.config.Name
	listConfig.Transport = g.transport
	// scaleTimeout lengthens memberlist's LAN defaults if the server is configured for a slow network.
	listConfig.ProbeInterval = server.scaleTimeout(listConfig.ProbeInterval)
	listConfig.ProbeTimeout = server.scaleTimeout(listConfig.ProbeTimeout)
	listConfig.TCPTimeout = server.scaleTimeout(listConfig.TCPTimeout)
	listConfig.RequireNodeNames = true // gossipTransport finds peers by name
	listConfig.DeadNodeReclaimTime = gossipReclaimDelay
	// The messages are small, and decompression would be one more parser that is exposed to peers.
	listConfig.EnableCompression = false
	// Through these three callbacks, memberlist fetches this node's metadata, reports changes in the
	// state of other nodes, and submits each claim that a node is alive for validation.
	listConfig.Delegate = gossipDelegate{g}
	listConfig.Events = gossipDelegate{g}
	listConfig.Alive = gossipDelegate{g}
	listConfig.LogOutput = nil // memberlist rejects a configuration with both LogOutput and Logger
	listConfig.Logger = log.New(debugLogWriter{g.config.Logger}, "" /* prefix */, 0 /* flags */)
	return listConfig
}

// HealthScore returns memberlist's estimate of this node's own health. Zero is healthy. The score
// rises when this node's probes go unanswered, or when other members suspect that it is dead.
func (g *Gossip) HealthScore() int { return g.list.GetHealthScore() }

// Close stops gossiping and waits for a running call of [GossipConfig.Notify] to return. It does
// not notify the other members, which will detect that this node no longer responds.
func (g *Gossip) Close() error {
	g.cancel()
	err := g.list.Shutdown()
	g.wg.Wait()
	return err
}

// enqueueEvent queues an event for deliverEvents without blocking. If the queue is full, it drops
// the oldest event.
func (g *Gossip) enqueueEvent(kind GossipEventKind, name string, meta []byte) {
	event := GossipEvent{Kind: kind, Name: name, Meta: bytes.Clone(meta)}
	for {
		select {
		case g.events <- event:
			return
		default:
		}
		// The queue was full. This receive must not block either, because deliverEvents may have
		// emptied the queue since then.
		select {
		case <-g.events:
		default:
		}
	}
}

// deliverEvents passes the queued events to [GossipConfig.Notify] until ctx is done.
func (g *Gossip) deliverEvents(ctx context.Context) {
	for {
		select {
		case event := <-g.events:
			g.config.Notify(event)
		case <-ctx.Done():
			return
		}
	}
}

// runPeriodically calls f immediately and then once per interval, until ctx is done.
func runPeriodically(ctx context.Context, interval time.Duration, f func()) {
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	for {
		f()
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
	}
}

// rejoinAbsentMembers tries to exchange state with each member that gossip does not consider alive.
// This establishes the first contact after a start. It also restores contact after a network
// partition, since memberlist eventually stops contacting dead nodes.
func (g *Gossip) rejoinAbsentMembers(ctx context.Context) {
	for _, name := range g.config.MemberNames() {
		g.mu.Lock()
		isAlive := g.alive[name]
		g.mu.Unlock()
		_, isMember := g.config.LookUpPeer(name) // it may have been removed since MemberNames returned
		if !isMember || isAlive || name == g.config.Name {
			continue
		}
		if ctx.Err() != nil {
			return
		}
		// memberlist's Join exchanges state with a node, and is unrelated to joining the cluster. It
		// accepts "name/host:port". The address is a placeholder, because gossipTransport dials by name.
		target := name + "/" + placeholderFor(name).hostPort()
		if _, err := g.list.Join([]string{target}); err != nil {
			g.config.Logger.Debug("gossip: cannot reach peer, will retry", "peer", name, "error", err)
		}
	}
}

// A debugLogWriter forwards memberlist's log lines to a [slog.Logger] at level Debug.
type debugLogWriter struct{ logger *slog.Logger }

func (w debugLogWriter) Write(line []byte) (int, error) {
	w.logger.Debug(string(bytes.TrimSpace(line)))
	return len(line), nil
}
