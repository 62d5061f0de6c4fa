package audit

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/auditsink"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// sendTimeout is how long a sink may take for one batch.
	sendTimeout = 5 * time.Second
	// requiredTimeout is how long an operation waits for the required sinks: for a batch that is under way,
	// and for its own.
	requiredTimeout = 2 * sendTimeout
	// closeTimeout is how long a node that stops goes on delivering.
	closeTimeout = 3 * time.Second
)

// history is the chain of changes in a state. A *fsm.View is one.
type history interface {
	Cluster() (*fsm.Cluster, bool)
	AuditHead() (uint64, dkek.Hash)
	Audit(from uint64) iter.Seq[*fsm.AuditRecord]
}

// source is where the records of changes come from.
type source struct {
	cluster      dkek.ClusterID
	state        func() history
	changed      func() <-chan struct{} // is closed at the next change of the state
	members      func() []member        // the other ones
	isCatchingUp func() bool            // the state may lack members
}

// Sinks sends this node's audit records to its sinks. Each sink has its own goroutine, so a slow one
// delays no other. Records that are made while a batch is under way go into the next batch.
type Sinks struct {
	node    *local.Node
	source  source
	outlets []*outlet

	stop      context.CancelFunc // nil before Start
	running   sync.WaitGroup
	delivered wait.Signal  // a sink has taken a batch, or has failed
	failing   atomic.Int32 // required sinks whose last batch failed

	mu       sync.Mutex // for the following, and for the progress of the outlets
	uses     useChain
	refusals refusalCounter
	dirty    bool // the progress differs from its file
}

// NewSinks returns nil if there are none. It opens nothing.
func NewSinks(n *local.Node, sinks []*auditsink.Sink) *Sinks {
	if len(sinks) == 0 {
		return nil
	}
	s := &Sinks{node: n}
	for _, sink := range sinks {
		s.outlets = append(s.outlets, &outlet{Sink: sink, batchLimit: maxBatch, wake: make(chan struct{}, 1), gapFound: make(chan struct{}, 1), sendLock: wait.NewLock()})
	}
	return s
}

// Start begins to deliver. Call it before the node can use keys.
func (s *Sinks) Start(m *local.Membership) {
	if s == nil {
		return
	}
	s.start(source{
		cluster: m.ID, state: func() history { return m.State.State() }, changed: m.State.Changed, members: s.otherMembers, isCatchingUp: s.node.StateMayBeIncomplete,
	})
}

func (s *Sinks) start(from source) {
	s.source = from
	previous := s.load()
	s.mu.Lock()
	s.beginRun(previous)
	s.mu.Unlock()
	if err := s.save(); err != nil {
		s.node.Logger().Warn("audit: the start of this run cannot be noted in the data folder", "reason", err)
	}
	var ctx context.Context
	ctx, s.stop = context.WithCancel(context.Background()) // the last uses end after the node's own context
	for _, o := range s.outlets {
		s.running.Go(func() { s.deliver(ctx, o) })
		s.running.Go(func() { s.fillGaps(ctx, o) })
	}
	s.node.Go(s.saveLoop)
}

// Close records the node's stop, delivers what it can within closeTimeout, and keeps the rest for the
// next start. Call it when the node's loops have ended, and there are no more uses.
func (s *Sinks) Close() {
	if s == nil || s.stop == nil {
		return
	}
	s.mu.Lock()
	end := s.endRun()
	s.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	hasChanges := s.changesDeliveredFunc()
	_ = s.await(ctx, func(o *outlet) (bool, error) { return o.lastErr != nil || o.usesSent >= end && hasChanges(o), nil }) // the rest is kept
	s.stop()
	ended := make(chan struct{})
	go func() { s.running.Wait(); close(ended) }()
	select {
	case <-ended:
	case <-time.After(time.Second): // a write to a file cannot be interrupted
	}
	if err := errors.Join(s.saveUnsent(), s.save()); err != nil {
		s.node.Logger().Error("audit: what the sinks lack cannot be noted in the data folder", "reason", err)
	}
}

// Err implements local.AuditSinks.
func (s *Sinks) Err() error {
	if s.failing.Load() > 0 {
		return local.ErrAuditSink
	}
	return nil
}

// AwaitChangeRecords implements local.AuditSinks.
func (s *Sinks) AwaitChangeRecords(ctx context.Context) error {
	return s.awaitRequired(ctx, s.changesDeliveredFunc())
}

// changesDeliveredFunc returns the test of whether a sink has all changes that are in the state now.
func (s *Sinks) changesDeliveredFunc() func(*outlet) bool {
	state := s.source.state()
	head, _ := state.AuditHead()
	cluster, ok := state.Cluster()
	// An older gap delays nothing. A later one may have the record for which the caller waits.
	recent := func(g gap) bool { return g.Last+fsm.MaxAuditRecords/2 > head }
	return func(o *outlet) bool {
		return !ok || o.Incarnation == cluster.Incarnation && o.Sent >= head && !slices.ContainsFunc(o.Gaps, recent)
	}
}

func (s *Sinks) awaitRequired(ctx context.Context, isDelivered func(*outlet) bool) error {
	return s.await(ctx, func(o *outlet) (bool, error) {
		switch {
		case !o.Required || isDelivered(o):
			return true, nil
		case o.lastErr != nil:
			return false, local.ErrAuditSink
		}
		return false, nil
	})
}

// await returns when done is true for all outlets, or at its first error. It calls done with s.mu held.
func (s *Sinks) await(ctx context.Context, done func(*outlet) (bool, error)) error {
	var timeout <-chan time.Time
	for {
		next := s.delivered.Next()
		if all, err := s.allDone(done); all || err != nil {
			return err
		}
		if timeout == nil {
			timeout = time.After(requiredTimeout)
		}
		select {
		case <-next:
		case <-timeout:
			return local.ErrAuditSink
		case <-ctx.Done():
			return fmt.Errorf("node: waiting for a required audit sink: %w", context.Cause(ctx))
		}
	}
}

func (s *Sinks) allDone(done func(*outlet) (bool, error)) (bool, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	all := true
	for _, o := range s.outlets {
		ok, err := done(o)
		if err != nil {
			return false, err
		}
		all = all && ok
	}
	return all, nil
}

// SinkState is what status and metrics show of a sink.
type SinkState struct {
	Name      string
	Required  bool
	LastError string // why its last batch failed; empty if it did not
	Backlog   uint64 // records that it has yet to get, with those in gaps
	GapReason string // why a gap is not filled yet; empty if nothing keeps it from that
	Lost      uint64 // records since the node's start that it will never get
}

// States returns the state of each sink, and nothing for nil.
func (s *Sinks) States() (states []SinkState) {
	if s == nil {
		return nil
	}
	head, _ := s.node.View().AuditHead()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, o := range s.outlets {
		state := SinkState{Name: o.Name, Required: o.Required, Lost: o.lost, Backlog: s.uses.end() - o.usesSent + head - min(head, o.Sent)}
		for _, g := range o.Gaps {
			state.Backlog += g.Last - g.After
		}
		if o.lastErr != nil {
			state.LastError = api.OneLine(fmt.Sprintf("%.300s", o.lastErr))
		}
		if o.gapErr != nil && len(o.Gaps) > 0 {
			state.GapReason = api.OneLine(fmt.Sprintf("%.300s", o.gapErr))
		}
		states = append(states, state)
	}
	return states
}
