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

// A sink is an external destination for audit records, such as a file or a webhook. If a sink is required,
// operations wait until it has accepted their records. This file also uses these terms:
//
//   - A change record describes a change to the replicated state, which retains only the newest records.
//   - A gap is a range of change records, numbered After+1 to Last, that the state evicted before a sink received them.
//   - A use record describes a key operation, a login or a download on this node, and is queued in memory.
//   - A run lasts from a start of the node to its stop, and begins and ends with a use record.
//   - An outlet is a sink together with its delivery state. The sink has received the change records up to number
//     Sent, except for those in Gaps. nextUsePos is the queue position of the next use record to send to it.

const (
	// sendTimeout is how long a sink may take for one batch.
	sendTimeout = 5 * time.Second
	// requiredTimeout is how long an operation waits for the required sinks. It covers a batch that is
	// already in flight and the batch with the operation's own record.
	requiredTimeout = 2 * sendTimeout
	// closeTimeout is how long delivery continues while the node shuts down.
	closeTimeout = 3 * time.Second
)

// A history provides the change records in the replicated state. It is implemented by *fsm.View.
type history interface {
	Cluster() (*fsm.Cluster, bool)
	AuditHead() (uint64, dkek.Hash)               // the sequence number and hash of the newest record
	Audit(from uint64) iter.Seq[*fsm.AuditRecord] // the retained records from that number on, in order
}

// A source gives Sinks access to the change records of this node and of the other members.
type source struct {
	cluster      dkek.ClusterID
	state        func() history
	changed      func() <-chan struct{} // returns a channel that is closed when the state next changes
	members      func() []member        // returns the members other than this node
	isCatchingUp func() bool            // reports whether the state, and so the list of members, may be incomplete
}

// Sinks delivers this node's audit records to its sinks. Each sink has its own goroutines, so a slow sink
// does not delay the others. Records that are created while a batch is in flight go into a later batch.
type Sinks struct {
	node    *local.Node
	source  source
	outlets []*outlet

	stop            context.CancelFunc // nil before Start
	running         sync.WaitGroup
	deliveryChanged wait.Signal  // signalled when a sink makes progress or fails
	failingRequired atomic.Int32 // the number of required sinks whose last batch failed

	mu            sync.Mutex     // guards the following fields and the delivery state of the outlets
	uses          useChain       // the queue of use records
	refusals      refusalCounter // aggregates the records of repeatedly refused operations
	progressDirty bool           // the progress has changed since it was last saved
}

// NewSinks returns a Sinks for the given destinations, or nil if there are none. It does not open them.
func NewSinks(n *local.Node, sinks []*auditsink.Sink) *Sinks {
	if len(sinks) == 0 {
		return nil
	}
	s := &Sinks{node: n}
	for _, sink := range sinks {
		s.outlets = append(s.outlets, &outlet{
			Sink: sink, batchLimit: maxBatch,
			wake: make(chan struct{}, 1), gapFound: make(chan struct{}, 1), sendLock: wait.NewLock(),
		})
	}
	return s
}

// Start starts delivery. It must be called before the node performs key operations. s may be nil.
func (s *Sinks) Start(m *local.Membership) {
	if s == nil {
		return
	}
	s.start(source{
		cluster: m.ID, state: func() history { return m.State.State() }, changed: m.State.Changed,
		members: s.otherMembers, isCatchingUp: s.node.StateMayBeIncomplete,
	})
}

func (s *Sinks) start(src source) {
	s.source = src
	previousRun := s.loadProgress()
	s.mu.Lock()
	s.beginRun(previousRun)
	s.mu.Unlock()
	if err := s.saveProgress(); err != nil {
		s.node.Logger().Warn("audit: cannot save the sinks' delivery state in the data directory at startup; "+
			"records may be sent twice after a restart; check the directory's free space and permissions",
			"reason", err)
	}

	// Delivery has its own context, because the last operations finish after the node's is cancelled.
	var ctx context.Context
	ctx, s.stop = context.WithCancel(context.Background())
	for _, o := range s.outlets {
		s.running.Go(func() { s.deliver(ctx, o) })
		s.running.Go(func() { s.fillGaps(ctx, o) })
	}
	s.node.Go(s.saveLoop)
}

// Close records that the node is stopping, delivers what it can within closeTimeout, and saves the rest
// for the next start. It must be called after the node's goroutines and key operations have finished.
func (s *Sinks) Close() {
	if s == nil || s.stop == nil {
		return
	}
	s.mu.Lock()
	queueEnd := s.endRun()
	s.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	changesDelivered := s.changesDeliveredFunc()
	// Wait until each sink is either up to date or failing. A timeout is harmless, because undelivered
	// records are saved below.
	_ = s.await(ctx, func(o *outlet) (bool, error) {
		return o.lastErr != nil || (o.nextUsePos >= queueEnd && changesDelivered(o)), nil
	})

	// Limit the wait for the delivery goroutines too, because a write to a file cannot be interrupted.
	s.stop()
	exited := make(chan struct{})
	go func() { s.running.Wait(); close(exited) }()
	select {
	case <-exited:
	case <-time.After(time.Second):
	}

	unsentErr := s.saveUnsent()
	progressErr := s.saveProgress()
	if err := errors.Join(unsentErr, progressErr); err != nil {
		s.node.Logger().Error("audit: cannot save the sinks' delivery state in the data directory; "+
			"records may be lost or sent twice; check the directory's free space and permissions", "reason", err)
	}
}

// Err returns an error while a required sink is failing. It implements [local.AuditSinks].
func (s *Sinks) Err() error {
	if s.failingRequired.Load() > 0 {
		return local.ErrAuditSink
	}
	return nil
}

// AwaitChangeRecords waits until every required sink has accepted the records of the changes that this node
// has applied so far. It implements [local.AuditSinks].
func (s *Sinks) AwaitChangeRecords(ctx context.Context) error {
	return s.awaitRequired(ctx, s.changesDeliveredFunc())
}

// changesDeliveredFunc returns a function that reports whether a sink has received the change records
// that exist now, ignoring old gaps. The function must be called with s.mu held.
func (s *Sinks) changesDeliveredFunc() func(*outlet) bool {
	state := s.source.state()
	newestSeq, _ := state.AuditHead()
	cluster, hasCluster := state.Cluster()
	// A recent gap may contain the record for which the caller is waiting. Older gaps must not delay the caller.
	// A gap is recent if it ends within the newest recentRecords records.
	const recentRecords = fsm.MaxAuditRecords / 2
	isRecent := func(g gap) bool { return g.Last+recentRecords > newestSeq }
	return func(o *outlet) bool {
		if !hasCluster {
			return true // there is nothing to deliver yet
		}
		// A restore reuses sequence numbers, so they are comparable only within one incarnation. The incarnation
		// is a number that grows with each recovery or restore.
		return o.Incarnation == cluster.Incarnation && o.Sent >= newestSeq && !slices.ContainsFunc(o.Gaps, isRecent)
	}
}

// awaitRequired waits until isDelivered is true for every required sink. It fails immediately if it
// would have to wait for a sink whose last batch failed.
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

// await waits until done returns true for all outlets or an error for any, but no longer than
// requiredTimeout. It calls done with s.mu held.
func (s *Sinks) await(ctx context.Context, done func(*outlet) (bool, error)) error {
	var timeout <-chan time.Time
	for {
		changed := s.deliveryChanged.Next() // subscribe before checking, so that no signal is missed
		if all, err := s.allDone(done); all || err != nil {
			return err
		}
		if timeout == nil {
			timeout = time.After(requiredTimeout)
		}
		select {
		case <-changed:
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

// SinkState describes a sink for the node's status and metrics.
type SinkState struct {
	Name      string
	Required  bool
	LastError string // the error of the last batch, or empty if it succeeded
	Backlog   uint64 // the number of undelivered records, including those in gaps
	GapReason string // the error that prevents a gap from being filled, if any
	Lost      uint64 // the number of records given up as undeliverable since the node started
}

// States returns the state of each sink. It returns nil if s is nil.
func (s *Sinks) States() (states []SinkState) {
	if s == nil {
		return nil
	}
	newestSeq, _ := s.node.View().AuditHead()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, o := range s.outlets {
		pendingUses := s.uses.end() - o.nextUsePos
		pendingChanges := newestSeq - min(newestSeq, o.Sent)
		state := SinkState{Name: o.Name, Required: o.Required, Lost: o.lost, Backlog: pendingUses + pendingChanges}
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
