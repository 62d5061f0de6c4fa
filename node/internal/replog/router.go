package replog

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// A RouterBackend is the replicated log on whose behalf a [Router] works. It knows who the leader
// is, and performs the operations that only the leader can perform.
type RouterBackend interface {
	// Leader returns the current leader. It returns false if this member knows of none, or if the leader
	// of a host program's log is not a member of the cluster.
	Leader() (Peer, bool)
	// Err returns the reason why the log has stopped permanently, or nil if it is running.
	Err() error
	// WaitApplied waits until this member has applied the entry at index.
	WaitApplied(ctx context.Context, index uint64) error
	// HasLeaderRole reports whether this member is the leader, even if it has only just been elected
	// and is not ready for commands yet.
	HasLeaderRole() bool
	// AppendAsLeader appends a command, normally after timestamping and validating it, and waits
	// until it is applied. It fails if this member is not the leader.
	AppendAsLeader(ctx context.Context, command []byte) (AppliedCommand, error)
	// ReadIndexAsLeader returns the index that a member must have applied before it serves a
	// linearizable read. It fails if this member is not the leader.
	ReadIndexAsLeader(ctx context.Context, requester ReadRequester) (uint64, error)
	// DiskErr returns the reason why this member cannot store entries at present, or nil.
	DiskErr() error
	// NoLeaderError returns an error that matches [ErrNoLeader], for a request that could not reach
	// a leader. cause is the error of the failed attempt, or nil if there was no leader to try.
	NoLeaderError(cause error) error
}

// A Router lets any member accept proposals and linearizable reads. On the leader, it passes them to
// its [RouterBackend]. On other members, it forwards them to the leader. During an election, it
// retries them for a limited time.
//
// A proposal is retried only after [ErrNotAppended], which guarantees that the command is not in the
// log. After [ErrOutcomeUnknown], a retry could apply the command twice.
//
// There are two backends. [Raft] runs a Raft group of the cluster's own. Package hostlog serves a node
// that is embedded in a host program and shares that program's log. Both embed a Router, which
// implements part of [Log] for them.
type Router struct {
	backend           RouterBackend
	selfID            string        // this member's node ID
	peers             PeerClient    // sends requests to other members; if nil, nothing is forwarded
	heartbeatTimeout  time.Duration // determines the delay between retries
	leaderWaitTimeout time.Duration // how long a request waits for a leader
	extraLeaderWait   atomic.Int64  // a time.Duration that extends leaderWaitTimeout while elections are slow
	requestTimeout    time.Duration // applies to requests whose context has no deadline
	currentTerm       func() uint64 // returns this member's Raft term, or 0 if the backend does not supply it
	reads             readBatcher   // lets concurrent reads share a call of fetchReadIndex

	leaderChanged wait.Signal // fires when the leader may have changed

	leaderMu        sync.Mutex // guards the following fields
	leaderlessSince time.Time  // start of the current period without a leader; zero while one is known
	everKnewLeader  bool       // whether a leader has been known since the Router was created
}

// NewRouter returns a Router for the member with the node ID selfID. The backend must report changes
// of leader by calling [Router.SetLeaderKnown] and [Router.NotifyLeaderChanged].
//
// The timeouts have the same meaning as the corresponding fields of [RaftConfig].
func NewRouter(log RouterBackend, selfID string, peers PeerClient,
	heartbeatTimeout, leaderWaitTimeout, requestTimeout time.Duration) *Router {
	r := &Router{
		backend:           log,
		selfID:            selfID,
		peers:             peers,
		heartbeatTimeout:  heartbeatTimeout,
		leaderWaitTimeout: leaderWaitTimeout,
		requestTimeout:    requestTimeout,
		currentTerm:       func() uint64 { return 0 },
		leaderlessSince:   time.Now(),
	}
	r.reads.fetch = r.fetchReadIndex
	return r
}

// LeaderChanged returns a channel that is closed when the leader may next have changed.
func (r *Router) LeaderChanged() <-chan struct{} { return r.leaderChanged.Next() }

// NotifyLeaderChanged wakes all goroutines that are waiting for a change of leader.
func (r *Router) NotifyLeaderChanged() { r.leaderChanged.Broadcast() }

// SetLeaderKnown records whether this member knows of a leader. It returns the start of the current
// period without a leader, or the zero time if known is true.
func (r *Router) SetLeaderKnown(known bool) time.Time {
	r.leaderMu.Lock()
	defer r.leaderMu.Unlock()
	switch {
	case known:
		r.leaderlessSince = time.Time{}
		r.everKnewLeader = true
	case r.leaderlessSince.IsZero():
		r.leaderlessSince = time.Now()
	}
	return r.leaderlessSince
}

// restartLeaderWait treats the current period without a leader, if any, as having started now.
// Requests then wait for a leader again instead of failing immediately.
func (r *Router) restartLeaderWait() {
	r.leaderMu.Lock()
	defer r.leaderMu.Unlock()
	if !r.leaderlessSince.IsZero() {
		r.leaderlessSince = time.Now()
	}
}

// LeaderLastSeen returns when this member last knew of a leader. It returns the current time if a
// leader is known, and the zero time if none has been known since the Router was created.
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

// withDefaultTimeout returns a child of ctx. If ctx has no deadline, the child expires after
// r.requestTimeout.
func (r *Router) withDefaultTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, r.requestTimeout)
}

// Propose implements [Log]. It has the leader append the command, and waits until this member has
// applied it. An attempt that fails with [ErrNotAppended] is retried for up to r.leaderWait,
// unless the log has stopped or the cause is [ErrDisk].
func (r *Router) Propose(ctx context.Context, command []byte) (AppliedCommand, error) {
	ctx, cancel := r.withDefaultTimeout(ctx)
	defer cancel()
	var lastErr error
	start := time.Now()
	for {
		applied, err := r.proposeOnce(ctx, command)
		if err == nil {
			return applied, nil
		}
		retryable := errors.Is(err, ErrNotAppended) && !errors.Is(err, ErrDisk) && r.backend.Err() == nil
		if !retryable {
			return applied, err
		}
		// If ctx expired during this attempt, the error of the previous one is more informative.
		if lastErr == nil || ctx.Err() == nil {
			lastErr = err
		}
		if retry := r.waitBeforeRetry(ctx, start); !retry {
			return applied, lastErr
		}
	}
}

// proposeOnce appends the command if this member is the leader, and otherwise forwards it.
func (r *Router) proposeOnce(ctx context.Context, command []byte) (AppliedCommand, error) {
	if err := r.backend.Err(); err != nil {
		return AppliedCommand{}, WrapNotAppended(err)
	}
	// The other members could commit the command, but this member would be unable to apply it.
	if err := r.backend.DiskErr(); err != nil {
		return AppliedCommand{}, WrapNotAppended(err)
	}
	if r.backend.HasLeaderRole() {
		return r.backend.AppendAsLeader(ctx, command)
	}

	leader, ok := r.remoteLeader()
	if !ok {
		return AppliedCommand{}, WrapNotAppended(r.backend.NoLeaderError(nil))
	}
	forwardCtx, cancel := r.cancelOnNewLeader(ctx, leader)
	defer cancel()
	applied, err := r.peers.ForwardProposal(forwardCtx, leader, command)
	if err != nil {
		return AppliedCommand{}, classifyForwardError(err)
	}

	// The command is committed, but the caller expects to see its effect in the local state, such as
	// a new key. Do not report success until this member has applied it.
	if err := r.backend.WaitApplied(ctx, applied.Index); err != nil {
		return AppliedCommand{}, WrapOutcomeUnknown(err)
	}
	return applied, nil
}

// remoteLeader returns the leader, if it is another member to which requests can be forwarded.
func (r *Router) remoteLeader() (Peer, bool) {
	leader, ok := r.backend.Leader()
	return leader, ok && leader.ID != r.selfID && r.peers != nil
}

// classifyForwardError returns the error to report for a forwarded proposal that failed with err.
// If err already states what became of the command, it is returned unchanged. Any other error, such
// as a broken connection, proves nothing about the command, and is wrapped in [ErrOutcomeUnknown].
//
// [ErrHostRestored] is also returned unchanged. It means that the leader refuses changes because the
// log of its host program was rolled back.
func classifyForwardError(err error) error {
	if errors.Is(err, ErrNotAppended) || errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, ErrHostRestored) {
		return err
	}
	var refused *RefusedError
	if errors.As(err, &refused) {
		return err
	}
	return WrapOutcomeUnknown(err)
}

// ProposeAsLeader implements [Log]. Unlike Propose, it neither forwards nor retries.
func (r *Router) ProposeAsLeader(ctx context.Context, command []byte) (AppliedCommand, error) {
	ctx, cancel := r.withDefaultTimeout(ctx)
	defer cancel()
	return r.backend.AppendAsLeader(ctx, command)
}

// ReadBarrier implements [Log]. It obtains a read index from the leader, waits until this member has
// applied that index, and returns it. The local state then reflects every command that was
// acknowledged before the call.
//
// A failed request for the index is retried for up to r.leaderWait, unless the log has stopped
// or the cause is [ErrDisk].
func (r *Router) ReadBarrier(ctx context.Context) (uint64, error) {
	ctx, cancel := r.withDefaultTimeout(ctx)
	defer cancel()
	var noLeaderErr error // from the most recent attempt that reached no leader
	start := time.Now()
	for {
		index, err := r.reads.readIndex(ctx)
		if err == nil {
			return index, r.backend.WaitApplied(ctx, index)
		}
		if errors.Is(err, ErrNoLeader) {
			noLeaderErr = err
		} else if ctx.Err() != nil && noLeaderErr != nil {
			err = noLeaderErr // more informative than the expiry of ctx during this attempt
		}
		if errors.Is(err, errLeaderChanged) {
			continue // try the new leader without delay
		}
		retryable := r.backend.Err() == nil && !errors.Is(err, ErrDisk)
		if retryable {
			if retry := r.waitBeforeRetry(ctx, start); retry {
				continue
			}
		}
		return 0, fmt.Errorf("node: cannot confirm the latest state: %w", r.explainReadFailure(err))
	}
}

// explainReadFailure returns the error to report for a read whose last attempt failed with err. If
// no leader is known, it reports [ErrNoLeader], which is more informative than a broken connection.
func (r *Router) explainReadFailure(err error) error {
	if _, hasLeader := r.backend.Leader(); hasLeader {
		return err
	}
	if r.backend.Err() != nil || errors.Is(err, ErrNoLeader) || errors.Is(err, ErrDisk) {
		return err // the cause is already clear
	}
	return r.backend.NoLeaderError(err)
}

// fetchReadIndex makes one attempt to obtain a read index from the leader, which may be this member.
// It returns errLeaderChanged if the attempt was abandoned because another member became the leader.
func (r *Router) fetchReadIndex(ctx context.Context) (uint64, error) {
	if r.backend.HasLeaderRole() {
		return r.backend.ReadIndexAsLeader(ctx, ReadRequester{})
	}
	if err := errors.Join(r.backend.Err(), r.backend.DiskErr()); err != nil {
		return 0, err
	}

	leader, ok := r.remoteLeader()
	if !ok {
		return 0, r.backend.NoLeaderError(nil)
	}
	forwardCtx, cancel := r.cancelOnNewLeader(ctx, leader)
	defer cancel()
	// The leader needs a quorum to confirm its leadership. Send this member's term, because a voter in
	// the leader's term counts towards that quorum.
	index, err := r.peers.ReadIndex(forwardCtx, leader, r.currentTerm())
	if err == nil {
		return index, nil
	}
	if errors.Is(context.Cause(forwardCtx), errLeaderChanged) {
		return index, errLeaderChanged
	}
	var remoteErr *remoteError
	if ctx.Err() == nil && !errors.As(err, &remoteErr) {
		// The error is not a response from the leader. An unreachable leader counts as no leader.
		return index, r.backend.NoLeaderError(err)
	}
	return index, err
}

// ReadIndex implements [Log]. It serves another member's request for a read index, and fails if this
// member is not the leader.
func (r *Router) ReadIndex(ctx context.Context, requester ReadRequester) (uint64, error) {
	ctx, cancel := r.withDefaultTimeout(ctx)
	defer cancel()
	index, err := r.backend.ReadIndexAsLeader(ctx, requester)
	if err == nil {
		return index, nil
	}
	// To the requester, a leader whose log has stopped is simply no longer the leader.
	if r.backend.Err() != nil {
		err = fmt.Errorf("%w: %w", ErrNotLeader, err)
	}
	return 0, fmt.Errorf("node: read index: %w", err)
}

// AwaitLeader implements [Log]. It reports whether a leader is known, after waiting for one for as
// long as Propose would.
func (r *Router) AwaitLeader(ctx context.Context) bool {
	start := time.Now()
	for {
		if _, hasLeader := r.backend.Leader(); hasLeader {
			return true
		}
		if retry := r.waitBeforeRetry(ctx, start); !retry {
			return false
		}
	}
}

// leaderWait returns how long a request waits for a leader at present.
func (r *Router) leaderWait() time.Duration {
	return r.leaderWaitTimeout + time.Duration(r.extraLeaderWait.Load())
}

// waitBeforeRetry waits for a change of leader, for at most one heartbeat interval. It reports whether
// a request that began at start should be tried again.
//
// It returns false if ctx is done, or if r.leaderWait has elapsed. That timeout normally runs
// from start. If the leader was lost before start and there is still none, it runs from that loss.
// During a long outage, requests therefore fail immediately.
func (r *Router) waitBeforeRetry(ctx context.Context, start time.Time) bool {
	leaderChanged := r.leaderChanged.Next()
	waitingSince := start
	// Query the backend too, because leaderlessSince is cleared only a moment after an election.
	_, hasLeader := r.backend.Leader()
	r.leaderMu.Lock()
	if !hasLeader && !r.leaderlessSince.IsZero() && r.leaderlessSince.Before(waitingSince) {
		waitingSince = r.leaderlessSince
	}
	r.leaderMu.Unlock()

	remaining := r.leaderWait() - time.Since(waitingSince)
	if remaining <= 0 {
		return false
	}
	timer := time.NewTimer(min(remaining, raftHeartbeatInterval(r.heartbeatTimeout)))
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-leaderChanged:
	case <-ctx.Done():
		return false
	}
	return true
}

// WrapNoLeader returns an error that matches both [ErrNoLeader] and cause. If cause is nil, it
// returns ErrNoLeader itself.
func WrapNoLeader(cause error) error {
	if cause == nil {
		return ErrNoLeader
	}
	return fmt.Errorf("%w: %w", ErrNoLeader, cause)
}

// errLeaderChanged means that a request to the leader was abandoned because another member has
// become the leader.
var errLeaderChanged = errors.New("the leader changed during the request")

// cancelOnNewLeader returns a context for a request to leader. The context is cancelled, with the
// cause errLeaderChanged, as soon as a different member is known to be the leader.
//
// Without this, a request to a leader that hangs would not fail until the connection timed out,
// which is several seconds after a successor has been elected.
func (r *Router) cancelOnNewLeader(ctx context.Context, leader Peer) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	go func() {
		for {
			leaderChanged := r.leaderChanged.Next()
			if current, ok := r.backend.Leader(); ok && current.ID != leader.ID {
				cancel(errLeaderChanged)
			}
			select {
			case <-leaderChanged:
			case <-ctx.Done():
				return
			}
		}
	}()
	return ctx, func() { cancel(nil) }
}

// WrapNotAppended returns an error that matches both [ErrNotAppended] and cause. Use it only if the
// command is certainly not in the log.
func WrapNotAppended(cause error) error {
	return fmt.Errorf("%w: %w", ErrNotAppended, cause)
}

// WrapOutcomeUnknown returns an error that matches both [ErrOutcomeUnknown] and cause. Use it if the
// command may be in the log.
func WrapOutcomeUnknown(cause error) error {
	return fmt.Errorf("%w: %w", ErrOutcomeUnknown, cause)
}

// A RefusedError reports that a command was rejected, normally by the leader as invalid or too large.
// The command was not appended, and should not be retried.
type RefusedError struct{ Cause error }

func (e *RefusedError) Error() string { return "refused: " + e.Cause.Error() }
func (e *RefusedError) Unwrap() error { return e.Cause }
