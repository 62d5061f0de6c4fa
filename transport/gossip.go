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

// GossipConfig says who gossips with whom. All fields but Logger are required.
type GossipConfig struct {
	// Name is this node's ID in hex; it never changes.
	Name string
	// Meta is what peers learn about this node, its address: at most MaxGossipMetaSize
	// bytes.
	Meta []byte
	// MemberNames names the members, this node included or not. Those that do
	// not answer are tried again every few seconds.
	MemberNames func() []string
	// LookUpPeer returns the member of that name and where to dial it, or false if there is none. It
	// answers from memory and calls no method of the Gossip.
	LookUpPeer func(name string) (Peer, bool)
	// Notify is called with what gossip believes, one event after the other. It may take its
	// time: events wait for it, and the oldest are lost first.
	Notify func(GossipEvent)
	// Logger receives memberlist's messages at Debug; nil discards them.
	Logger *slog.Logger
}

func (c *GossipConfig) validate() error {
	switch {
	case c.Name == "" || len(c.Name) > 128:
		return fmt.Errorf("transport: gossip: a name of %d bytes", len(c.Name))
	case len(c.Meta) > MaxGossipMetaSize:
		return fmt.Errorf("transport: gossip: meta of %d bytes, at most %d", len(c.Meta), MaxGossipMetaSize)
	case c.MemberNames == nil || c.LookUpPeer == nil || c.Notify == nil:
		return errors.New("transport: gossip: config lacks a function")
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return nil
}

// GossipEventKind says what has happened to a peer, as far as gossip can tell.
type GossipEventKind int

const (
	PeerAlive       GossipEventKind = iota + 1 // it answers, or answers again
	PeerDead                                   // no member reaches it, or it has left
	PeerMetaChanged                            // it says that its meta has changed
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

// GossipEvent is a hint. Any member can make gossip say anything about any other member: check it
// before you act on it.
type GossipEvent struct {
	Kind GossipEventKind
	Name string
	Meta []byte // the receiver's to keep
}

// Gossip tells where peers are and whether they answer. It is memberlist over the members'
// streams. It has no port and no key of its own, and only members can take part.
type Gossip struct {
	config    GossipConfig
	list      *memberlist.Memberlist
	transport *gossipTransport
	events    chan GossipEvent
	cancel    context.CancelFunc
	wg        sync.WaitGroup

	mu    sync.Mutex
	meta  []byte
	alive map[string]bool // by name; the dead are not in it
}

// StartGossip starts gossip over the server's streams, one at a time. Close it
// before the server.
func (s *Server) StartGossip(config GossipConfig) (*Gossip, error) {
	if err := config.validate(); err != nil {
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
	settings := memberlist.DefaultLANConfig()
	settings.Name = config.Name
	settings.Transport = g.transport
	settings.ProbeInterval = s.scaleTimeout(settings.ProbeInterval)
	settings.ProbeTimeout = s.scaleTimeout(settings.ProbeTimeout)
	settings.TCPTimeout = s.scaleTimeout(settings.TCPTimeout)
	settings.RequireNodeNames = true
	settings.DeadNodeReclaimTime = gossipReclaimDelay
	// The messages are small, and a decompressor would be one more parser.
	settings.EnableCompression = false
	settings.Delegate = gossipDelegate{g}
	settings.Events = gossipDelegate{g}
	settings.Alive = gossipDelegate{g}
	settings.LogOutput = nil
	settings.Logger = log.New(debugLogWriter{config.Logger}, "", 0)
	list, err := memberlist.Create(settings)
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

// UpdateMeta changes what peers learn about this node.
func (g *Gossip) UpdateMeta(meta []byte) error {
	if len(meta) > MaxGossipMetaSize {
		return fmt.Errorf("transport: gossip: meta of %d bytes, at most %d", len(meta), MaxGossipMetaSize)
	}
	g.mu.Lock()
	g.meta = bytes.Clone(meta)
	g.mu.Unlock()
	// The only error is that no peer has received it within the timeout. The broadcast is sent
	// anyway, so do not wait.
	_ = g.list.UpdateNode(time.Nanosecond)
	return nil
}

// HealthScore returns this node's own estimate of how badly it takes part. 0 is good. The score rises
// if its probes are not answered, or if others suspect it of being dead.
func (g *Gossip) HealthScore() int { return g.list.GetHealthScore() }

// Leave tells the others that this node leaves, so that they need not suspect it. It waits until
// one of them has received this, at most for timeout.
func (g *Gossip) Leave(timeout time.Duration) error {
	if err := g.list.Leave(timeout); err != nil {
		return fmt.Errorf("transport: gossip: leave: %w", err)
	}
	return nil
}

// Close ends gossip without telling the others. They notice by themselves.
func (g *Gossip) Close() error {
	g.cancel()
	err := g.list.Shutdown()
	g.wg.Wait()
	return err
}

// enqueueEvent queues an event without waiting. If the queue is full, the oldest event is dropped.
func (g *Gossip) enqueueEvent(kind GossipEventKind, name string, meta []byte) {
	event := GossipEvent{Kind: kind, Name: name, Meta: bytes.Clone(meta)}
	for {
		select {
		case g.events <- event:
			return
		default:
		}
		select {
		case <-g.events:
		default:
		}
	}
}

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

// runPeriodically runs f now and once per period.
func runPeriodically(ctx context.Context, period time.Duration, f func()) {
	ticker := time.NewTicker(period)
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

// rejoinAbsentMembers exchanges state with the members that gossip does not believe to be alive.
func (g *Gossip) rejoinAbsentMembers(ctx context.Context) {
	for _, name := range g.config.MemberNames() {
		g.mu.Lock()
		alive := g.alive[name]
		g.mu.Unlock()
		if _, ok := g.config.LookUpPeer(name); !ok || alive || name == g.config.Name {
			continue
		}
		if ctx.Err() != nil {
			return
		}
		if _, err := g.list.Join([]string{name + "/" + placeholderFor(name).hostPort()}); err != nil {
			g.config.Logger.Debug("gossip: no contact", "peer", name, "error", err)
		}
	}
}

// debugLogWriter passes memberlist's lines to slog.
type debugLogWriter struct{ logger *slog.Logger }

func (w debugLogWriter) Write(line []byte) (int, error) {
	w.logger.Debug(string(bytes.TrimSpace(line)))
	return len(line), nil
}
