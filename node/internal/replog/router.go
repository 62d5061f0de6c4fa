package replog

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// RouterBackend is what a Router needs of a log: who leads, and the operations of the leader.
type RouterBackend interface {
	Leader() (Peer, bool)
	Err() error
	WaitApplied(ctx context.Context, index uint64) error
	// HasLeaderRole reports whether this member leads, even if it is still taking over.
	HasLeaderRole() bool
	// AppendAsLeader stamps and appends a command; ReadIndexAsLeader is the leader's part of
	// [Log].ReadIndex. Both fail on a member that does not lead.
	AppendAsLeader(ctx context.Context, command []byte) (AppliedCommand, error)
	ReadIndexAsLeader(ctx context.Context, asker ReadRequester) (uint64, error)
	// DiskErr says why this member's disk takes no entries, or nil.
	DiskErr() error
	// NoLeaderError returns the [ErrNoLeader] for a request that reaches no leader. cause says why the
	// one that is known does not answer; nil: none is known.
	NoLeaderError(cause error) error
}

// Router passes requests on to the leader, on whichever member they are made. If there is no
// leader, it waits a little for one.
type Router struct {
	log               RouterBackend
	selfID            string     // this member's ID
	peers             PeerClient // nil: there are no other members
	heartbeatTimeout  time.Duration
	leaderWaitTimeout time.Duration // how long a request waits for a leader to be found
	requestTimeout    time.Duration // of a request whose context has none
	currentTerm       func() uint64 // this member's; always 0 on a host's log
	reads             readBatcher

	leaderChanged   wait.Signal
	leaderMu        sync.Mutex
	leaderlessSince time.Time // since when no leader is known; zero if one is
	everKnewLeader  bool      // one was known since this was opened
}

// NewRouter returns a log's Router. self is this member's ID. leaderWaitTimeout is the time for which a
// request waits for a leader, and deadline bounds a request whose context has no deadline.
func NewRouter(log RouterBackend, self string, peers PeerClient, heartbeat, leaderTimeout, deadline time.Duration) *Router {
	r := &Router{log: log, selfID: self, peers: peers, heartbeatTimeout: heartbeat, leaderWaitTimeout: leaderTimeout, requestTimeout: deadline, leaderlessSince: time.Now()}
	r.currentTerm, r.reads.fetch = func() uint64 { return 0 }, r.fetchReadIndex
	return r
}

// LeaderChanged implements Log.
func (r *Router) LeaderChanged() <-chan struct{} { return r.leaderChanged.Next() }

// NotifyLeaderChanged wakes everything that waits for a change of leader.
func (r *Router) NotifyLeaderChanged() { r.leaderChanged.Fire() }

// SetLeaderKnown records whether a leader is known. It returns since when none is known, or zero if
// one is.
func (r *Router) SetLeaderKnown(known bool) time.Time {
	r.leaderMu.Lock()
	defer r.leaderMu.Unlock()
	switch {
	case known:
		r.leaderlessSince, r.everKnewLeader = time.Time{}, true
	case r.leaderlessSince.IsZero():
		r.leaderlessSince = time.Now()
	}
	return r.leaderlessSince
}

// restartLeaderWait makes requests wait for a leader again, however long there has been none.
func (r *Router) restartLeaderWait() {
	r.leaderMu.Lock()
	defer r.leaderMu.Unlock()
	if !r.leaderlessSince.IsZero() {
		r.leaderlessSince = time.Now()
	}
}

// LeaderLastSeen returns when a leader was last known: the current time if one is known, zero if none
// was known since the log was opened.
func (r *Router) LeaderLastSeen() time.Time {
	r.leaderMu.Lock()
	defer r.leaderMu.Unlock()
	switch {
	case !r.everKnewLeader:
		return time.Time{}
	case r.leaderlessSince.IsZero():
		return time.Now()
	}
	return r.leaderlessSince
}

// withDefaultTimeout sets the log's own deadline on a context that has none.
func (r *Router) withDefaultTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, r.requestTimeout)
}

// Propose implements Log. It repeats a command that was certainly not appended, as long as a
// leader may still be found.
func (r *Router) Propose(ctx context.Context, command []byte) (AppliedCommand, error) {
	ctx, cancel := r.withDefaultTimeout(ctx)
	defer cancel()
	var refusal error
	for start := time.Now(); ; {
		applied, err := r.proposeOnce(ctx, command)
		if err == nil || !errors.Is(err, ErrNotAppended) || errors.Is(err, ErrDisk) || r.log.Err() != nil {
			return applied, err
		}
		if refusal == nil || ctx.Err() == nil { // an attempt during which the time ended says less
			refusal = err
		}
		if !r.waitBeforeRetry(ctx, start) {
			return applied, refusal
		}
	}
}

// proposeOnce appends the command here, or asks the leader to do so.
func (r *Router) proposeOnce(ctx context.Context, command []byte) (AppliedCommand, error) {
	if err := r.log.Err(); err != nil {
		return AppliedCommand{}, WrapNotAppended(err)
	}
	if err := r.log.DiskErr(); err != nil {
		return AppliedCommand{}, WrapNotAppended(err) // the command could be committed and never reach this node
	}
	if r.log.HasLeaderRole() {
		return r.log.AppendAsLeader(ctx, command)
	}
	leader, ok := r.log.Leader()
	if !ok || leader.ID == r.selfID || r.peers == nil {
		return AppliedCommand{}, WrapNotAppended(r.log.NoLeaderError(nil))
	}
	asking, cancel := r.cancelOnNewLeader(ctx, leader)
	defer cancel()
	applied, err := r.peers.ForwardProposal(asking, leader, command)
	if err != nil {
		return AppliedCommand{}, classifyForwardError(err)
	}
	// The caller reads the local state next. If this node does not catch up in time, that state
	// does not have the command's effect yet: a new key may be missing in it.
	if err := r.log.WaitApplied(ctx, applied.Index); err != nil {
		return AppliedCommand{}, WrapOutcomeUnknown(err)
	}
	return applied, nil
}

// classifyForwardError keeps what a peer said about the outcome. After any other error the outcome is
// unknown: a broken connection proves nothing about the command.
func classifyForwardError(err error) error {
	if errors.Is(err, ErrNotAppended) || errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, ErrHostRestored) {
		return err
	}
	if refused := (*RefusedError)(nil); errors.As(err, &refused) {
		return err
	}
	return WrapOutcomeUnknown(err)
}

// ProposeAsLeader implements Log.
func (r *Router) ProposeAsLeader(ctx context.Context, command []byte) (AppliedCommand, error) {
	ctx, cancel := r.withDefaultTimeout(ctx)
	defer cancel()
	return r.log.AppendAsLeader(ctx, command)
}

// ReadBarrier implements Log.
func (r *Router) ReadBarrier(ctx context.Context) (uint64, error) {
	ctx, cancel := r.withDefaultTimeout(ctx)
	defer cancel()
	var noLeader error // from the last attempt that found none
	for start := time.Now(); ; {
		index, err := r.reads.readIndex(ctx)
		if err == nil {
			return index, r.log.WaitApplied(ctx, index)
		}
		if errors.Is(err, ErrNoLeader) {
			noLeader = err
		} else if ctx.Err() != nil && noLeader != nil {
			err = noLeader // the time was over during an attempt, which says less
		}
		if errors.Is(err, errLeaderChanged) {
			continue
		}
		if r.log.Err() != nil || errors.Is(err, ErrDisk) || !r.waitBeforeRetry(ctx, start) {
			if _, led := r.log.Leader(); !led && r.log.Err() == nil && !errors.Is(err, ErrNoLeader) && !errors.Is(err, ErrDisk) {
				err = r.log.NoLeaderError(err) // says more than a broken connection
			}
			return 0, fmt.Errorf("node: read barrier: %w", err)
		}
	}
}

func (r *Router) fetchReadIndex(ctx context.Context) (uint64, error) {
	if r.log.HasLeaderRole() {
		return r.log.ReadIndexAsLeader(ctx, ReadRequester{})
	}
	if err := errors.Join(r.log.Err(), r.log.DiskErr()); err != nil {
		return 0, err
	}
	leader, ok := r.log.Leader()
	if !ok || leader.ID == r.selfID || r.peers == nil {
		return 0, r.log.NoLeaderError(nil)
	}
	asking, cancel := r.cancelOnNewLeader(ctx, leader)
	defer cancel()
	index, err := r.peers.ReadIndex(asking, leader, r.currentTerm())
	switch {
	case err == nil:
	case errors.Is(context.Cause(asking), errLeaderChanged):
		err = errLeaderChanged
	case ctx.Err() == nil && !errors.As(err, new(*remoteError)): // a leader that cannot be reached counts as none, until there is another
		err = r.log.NoLeaderError(err)
	}
	return index, err
}

// ReadIndex implements Log.
func (r *Router) ReadIndex(ctx context.Context, asker ReadRequester) (uint64, error) {
	ctx, cancel := r.withDefaultTimeout(ctx)
	defer cancel()
	index, err := r.log.ReadIndexAsLeader(ctx, asker)
	if err != nil && r.log.Err() != nil { // for the member that asks, a leader whose log has ended is no leader
		err = fmt.Errorf("%w: %w", ErrNotLeader, err)
	}
	if err != nil {
		return 0, fmt.Errorf("node: read index: %w", err)
	}
	return index, nil
}

// AwaitLeader implements Log.
func (r *Router) AwaitLeader(ctx context.Context) bool {
	for start := time.Now(); ; {
		if _, led := r.log.Leader(); led {
			return true
		}
		if !r.waitBeforeRetry(ctx, start) {
			return false
		}
	}
}

// waitBeforeRetry waits a little for a change of leadership. It reports whether a request that began
// at start should be tried again. It does not wait if there has been no leader for longer than
// leaderWaitTimeout.
func (r *Router) waitBeforeRetry(ctx context.Context, start time.Time) bool {
	changed := r.leaderChanged.Next()
	since := start
	_, led := r.log.Leader() // SetLeaderKnown learns of an election a moment later
	r.leaderMu.Lock()
	if !led && !r.leaderlessSince.IsZero() && r.leaderlessSince.Before(since) {
		since = r.leaderlessSince
	}
	r.leaderMu.Unlock()
	left := r.leaderWaitTimeout - time.Since(since)
	if left <= 0 {
		return false
	}
	timer := time.NewTimer(min(left, r.heartbeatTimeout/10))
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-changed:
	case <-ctx.Done():
		return false
	}
	return true
}

// WrapNoLeader returns an [ErrNoLeader], with the reason if there is one.
func WrapNoLeader(cause error) error {
	if cause == nil {
		return ErrNoLeader
	}
	return fmt.Errorf("%w: %w", ErrNoLeader, cause)
}

// errLeaderChanged: the member that was asked does not lead any more, and another one does.
var errLeaderChanged = errors.New("another member leads now")

// cancelOnNewLeader returns a context for a request to the leader, which ends when another leader is
// known. A leader that hangs answers nobody, and the connection to it is given up only seconds
// after its successor was elected.
func (r *Router) cancelOnNewLeader(ctx context.Context, leader Peer) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	go func() {
		for {
			changed := r.leaderChanged.Next()
			if now, ok := r.log.Leader(); ok && now.ID != leader.ID {
				cancel(errLeaderChanged)
			}
			select {
			case <-changed:
			case <-ctx.Done():
				return
			}
		}
	}()
	return ctx, func() { cancel(nil) }
}

// WrapNotAppended wraps cause in [ErrNotAppended]: the command is certainly not in the log.
func WrapNotAppended(cause error) error {
	return fmt.Errorf("%w: %w", ErrNotAppended, cause)
}

// WrapOutcomeUnknown wraps cause in [ErrOutcomeUnknown]: the command may be in the log.
func WrapOutcomeUnknown(cause error) error {
	return fmt.Errorf("%w: %w", ErrOutcomeUnknown, cause)
}

// RefusedError says that the leader found the command invalid. The command was not appended, and
// repeating it is useless.
type RefusedError struct{ Cause error }

func (e *RefusedError) Error() string { return "refused: " + e.Cause.Error() }
func (e *RefusedError) Unwrap() error { return e.Cause }
