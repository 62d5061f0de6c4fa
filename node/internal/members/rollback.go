package members

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"syscall"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
	"github.com/keycustodian/keycustodian/transport"
)

// This file detects that a node's data directory was rolled back, for example by restoring a disk
// image. Such a node has forgotten votes and log entries on which Raft relies, so it must not run.
//
// The directory itself cannot show a rollback. Instead, the other members record the highest committed
// entry that they know this node to have stored (see [peerIndexes]). In a rollback check, the node
// requests that index from a member and compares it with the end of its own log. Followers exchange
// no entries with each other, so often only the leader has a recent index, and every member has to be
// queried.
//
// A check must come early: once a leader has resent the lost entries, nothing shows the rollback.
// Members that have not responded are therefore queried at three points:
//
//   - Before Raft starts, by [Manager.CheckRollback].
//   - Before this node accepts such a member's first entries or vote request, by [Manager.CheckRollbackWith].
//   - In the background, by [Manager.retryRollbackChecks].
//
// An embedded node that uses its host program's Raft log, instead of one of its own, runs only the
// background checks.
//
// The same query also detects a copy of the data directory that runs alongside the original. The queried
// member then finds a second process with this node's key.

const (
	// MethodPeerIndex is the RPC method of a rollback check. The request is a [PeerIndexRequest], and
	// the response is a [peerIndexResponse]. "Mark" is an older word for the index.
	MethodPeerIndex = "member.mark"

	// rollbackCheckTimeout limits how long [Manager.CheckRollback] delays a start. It is scaled up for
	// a slow network.
	rollbackCheckTimeout = 3 * time.Second

	// connRefusedGracePeriod is how long a starting node polls a member before it takes a refused
	// connection to mean that the member is not running.
	connRefusedGracePeriod = time.Second

	// PollInterval is the delay between attempts when a start or a join has to wait for another
	// member or for the host program's log.
	PollInterval = 200 * time.Millisecond

	// The delay between rounds of background checks starts at minRollbackRetryDelay, and doubles up
	// to maxRollbackRetryDelay.
	minRollbackRetryDelay = time.Second
	maxRollbackRetryDelay = time.Minute

	// peerIndexFlushInterval is how often changed peer indexes are written to disk.
	peerIndexFlushInterval = time.Second
)

// A RolledBackError reports that this node's log ends before a committed entry that the node once
// had, typically because its data directory was restored from an older copy.
type RolledBackError struct {
	Last  uint64 // index of the last log entry in the data directory
	Known uint64 // index of the highest committed entry that the node is known to have had
	Peer  string // address of the member that reported Known
}

func (e *RolledBackError) Error() string {
	return fmt.Sprintf(
		"node: data directory was rolled back: its Raft log ends at index %d, "+
			"but this node had confirmed to %s that it had entry %d: "+
			"a node must not be started from a copy of its data directory; "+hints.For(cause.NodeUnusable),
		e.Last, e.Peer, e.Known)
}

// checkRollbackAndDuplicate returns a [*RunningTwiceError] or a [*RolledBackError] if r shows that
// this node must not run. lastIndex is the end of this node's log, and peerAddr is the address of
// the member that sent r.
func (r peerIndexResponse) checkRollbackAndDuplicate(lastIndex uint64, peerAddr string) error {
	switch {
	case r.DuplicateAddr != "":
		return &RunningTwiceError{Addr: r.DuplicateAddr, Peer: peerAddr}
	case r.Index > lastIndex:
		return &RolledBackError{Last: lastIndex, Known: r.Index, Peer: peerAddr}
	}
	return nil
}

// A PeerIndexRequest is the request of [MethodPeerIndex].
type PeerIndexRequest struct {
	BootID bootID `cbor:"1,keyasint"` // tells the calling process from others with the same node key
}

// A peerIndexResponse is the response of [MethodPeerIndex].
type peerIndexResponse struct {
	// Index is the highest committed entry that the caller is known to have stored, or 0.
	Index uint64 `cbor:"1,keyasint"`

	// DuplicateAddr is an address at which another process responds with the caller's key, or "".
	DuplicateAddr string `cbor:"2,keyasint,omitempty"`
}

// HandlePeerIndex registers the handler for [MethodPeerIndex]. Besides looking up the caller's index,
// the handler probes the caller's known addresses for a second process with the caller's key, which
// the caller itself may be unable to reach.
//
// The handler works before the log is open. Otherwise members that start at the same time would wait
// for each other.
func (m *Manager) HandlePeerIndex() error {
	handler := func(ctx context.Context, from transport.Fingerprint, body []byte) ([]byte, error) {
		var request PeerIndexRequest
		if err := local.WireDecoder.Unmarshal(body, &request); err != nil {
			return nil, &transport.RemoteError{
				Code:    transport.CodeMalformed,
				Message: "malformed request: cannot decode the body",
			}
		}
		var response peerIndexResponse
		// The state may not list the caller yet, for example while this node replays its log. The lookup then
		// tries two lists that can be ahead of the state: the members that the others have reported, and
		// those that this node saved in its previous run.
		if caller, ok := m.Directory.findInStateOrNewerLists(dkek.Fingerprint(from)); ok {
			response.Index = m.PeerIndexes.Get(caller.Node)
			addrs := m.Directory.AddressBook.CandidateAddrs(caller.Node, caller.Addr)
			response.DuplicateAddr = m.findDuplicateProcess(ctx, caller, request.BootID, addrs)
		}
		return local.WireEncoder.Marshal(response)
	}
	return m.node.Server().Peers().Handle(MethodPeerIndex, handler)
}

// queryPeerIndex calls [MethodPeerIndex] on a member.
func (m *Manager) queryPeerIndex(ctx context.Context, member MemberIdentity) (peerIndexResponse, error) {
	var response peerIndexResponse
	ctx, cancel := context.WithTimeout(ctx, m.node.ScaleTimeout(memberCallTimeout))
	defer cancel()
	err := m.node.CallPeer(ctx, member.transportPeer(), MethodPeerIndex, PeerIndexRequest{m.bootID}, &response)
	return response, err
}

// A rollbackCheckSet records which members have responded to a rollback check of this process. The
// zero value is ready to use, and is safe for concurrent use.
type rollbackCheckSet struct {
	mu           sync.Mutex
	responded    map[dkek.NodeID]bool
	startedEmpty bool // the node started with an empty log, so no checks are made
}

func (s *rollbackCheckSet) markResponded(id dkek.NodeID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.responded == nil {
		s.responded = map[dkek.NodeID]bool{}
	}
	s.responded[id] = true
}

func (s *rollbackCheckSet) markStartedEmpty() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.startedEmpty = true
}

// canSkip reports whether no further rollback check with a member is needed.
func (s *rollbackCheckSet) canSkip(id dkek.NodeID) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.startedEmpty || s.responded[id]
}

// A rollbackPollResult is a message from [Manager.pollForRollback] to [Manager.CheckRollback]. If
// neither connRefused nor startErr is set, the member has responded and the check has passed.
type rollbackPollResult struct {
	member      dkek.NodeID
	connRefused bool  // the member does not seem to be running; polling continues
	startErr    error // the reason why this node must not start
}

// CheckRollback runs a rollback check with each member from [directory.OtherMembersAtStart]. It
// must be called before Raft starts. lastIndex is the index of the last entry in the node's log. If the
// log is empty, as for a new node, this check and all later ones are skipped.
//
// It returns an error if a member reports a rollback or a second process.
//
// It also returns an error if a member reports that this node has been removed. A recovery removes the
// members that it declares lost, and those can be a majority of the old cluster. If they came back and
// started, they could elect a leader and form a second cluster. A fenced node may start nevertheless: it
// refuses all work, and an operator may need to take a backup of its state.
//
// It returns nil once all other members have responded, or once more than half of them have and the
// rest are not running. It also returns nil after [rollbackCheckTimeout] or when ctx is done, so that
// a cluster can start even if most members are down or are started one at a time.
func (m *Manager) CheckRollback(ctx context.Context, lastIndex uint64) error {
	if lastIndex == 0 {
		m.rollbackChecks.markStartedEmpty()
		return nil
	}

	others := m.Directory.OtherMembersAtStart()
	ctx, cancel := context.WithTimeout(ctx, m.node.ScaleTimeout(rollbackCheckTimeout))
	defer cancel()
	results := make(chan rollbackPollResult)
	for _, member := range others {
		m.node.Go(func(context.Context) { m.pollForRollback(ctx, member, lastIndex, results) })
	}

	responded := 0
	notRunning := map[dkek.NodeID]bool{}
	for responded < len(others) {
		mostResponded := responded > len(others)/2
		restNotRunning := responded+len(notRunning) >= len(others)
		if mostResponded && restNotRunning {
			return nil
		}
		select {
		case result := <-results:
			switch {
			case result.startErr != nil:
				return result.startErr
			case result.connRefused:
				notRunning[result.member] = true
			default:
				delete(notRunning, result.member)
				responded++
			}
		case <-ctx.Done():
			m.node.Logger().Warn(
				"not all members responded to the check that this data directory is not an old copy; starting anyway. "+
					"This is normal while members are down. If the directory is a copy, stop this node",
				"answered", responded, "members", len(others))
			return nil
		}
	}
	return nil
}

// pollForRollback queries one member repeatedly, until the member responds or rejects this node as
// removed, and then sends the outcome to results. It gives up when ctx is done. It also sends a result for
// each refused connection, but not during [connRefusedGracePeriod], since the member may be starting too.
func (m *Manager) pollForRollback(ctx context.Context, member MemberIdentity, lastIndex uint64,
	results chan<- rollbackPollResult) {
	send := func(result rollbackPollResult) {
		select {
		case results <- result:
		case <-ctx.Done():
		}
	}
	start := time.Now()
	for {
		response, err := m.queryPeerIndex(ctx, member)
		switch {
		case err == nil:
			m.rollbackChecks.markResponded(member.Node)
			startErr := response.checkRollbackAndDuplicate(lastIndex, member.Addr)
			send(rollbackPollResult{member: member.Node, startErr: startErr})
			return
		case errors.Is(err, transport.ErrRemoved) && m.node.FencedErr() == nil:
			// A removed node must not start, unless it is fenced (see CheckRollback).
			startErr := fmt.Errorf(
				"node: start refused: %w (removal reported by the member at %s). "+
					"If that member was restored and this node has run since then, do not wipe anything, "+
					"and see docs/repair/restore.md#if-the-lost-nodes-return", replog.ErrRemoved, member.Addr)
			send(rollbackPollResult{member: member.Node, startErr: startErr})
			return
		case errors.Is(err, syscall.ECONNREFUSED) && time.Since(start) >= connRefusedGracePeriod:
			send(rollbackPollResult{member: member.Node, connRefused: true})
		}
		if !wait.Sleep(ctx, PollInterval) {
			return
		}
	}
}

// CheckRollbackWith runs a rollback check with one member, unless that member is unknown or needs no
// check (see [rollbackCheckSet]). The log calls it before accepting the member's first entries or vote
// request, because such entries could replace those that this node has lost. lastIndex returns the end
// of this node's log.
//
// If the member does not respond, CheckRollbackWith logs a warning and returns nil, because a cluster
// must be able to start without the response.
func (m *Manager) CheckRollbackWith(id raft.ServerID, lastIndex func() uint64) error {
	member, ok := m.Directory.memberByServerID(id)
	if !ok || m.rollbackChecks.canSkip(member.Node) {
		return nil
	}
	response, err := m.queryPeerIndex(m.node.Context(), member)
	if err != nil {
		m.node.Logger().Warn(
			"a member did not respond to the check that this data directory is not an old copy; "+
				"accepting its Raft entries anyway. This is normally harmless. "+
				"If the directory is a copy, stop this node",
			"member", member.Addr, "reason", err)
		return nil
	}
	m.rollbackChecks.markResponded(member.Node)
	return response.checkRollbackAndDuplicate(lastIndex(), member.Addr)
}

// startPeerIndexLoops starts two goroutines. One repeats [Manager.retryRollbackChecks] until the checks
// are complete. The other periodically saves the indexes that this node records for its peers.
func (m *Manager) startPeerIndexLoops(log replog.Log) {
	m.node.Go(func(ctx context.Context) {
		select {
		case <-log.Started():
		case <-ctx.Done():
		}
		for delay := minRollbackRetryDelay; ; delay = min(2*delay, maxRollbackRetryDelay) {
			incomplete := m.retryRollbackChecks(ctx, log)
			if !incomplete || !wait.Sleep(ctx, delay) {
				return
			}
		}
	})
	// With no channel of changes to watch, StartChangeLoop calls the function once per interval.
	m.node.StartChangeLoop(nil /* changed */, peerIndexFlushInterval,
		func(context.Context) { m.pruneAndFlushPeerIndexes() })
}

// retryRollbackChecks runs a rollback check with each known member that still needs one, and
// reports whether any of those queries failed. If a check finds a rollback or a second process, it
// stops the node and returns false.
//
// Such a late check can miss a rollback, because a leader may already have resent the lost entries.
func (m *Manager) retryRollbackChecks(ctx context.Context, log replog.Log) (incomplete bool) {
	// The state may be empty until a leader reaches this node. knownMembers therefore also
	// returns members from other sources, such as the list that the node saved in its previous run.
	members := m.Directory.knownMembers()
	if _, hasOwnLog := log.(RaftGroup); !hasOwnLog {
		// The node uses its host program's log. The program may restart with an empty log and refill it, which
		// would look like a rollback. So query only the members in the state: there are none while the log
		// is empty.
		members = MemberListOf(m.node.View()).Members
	}

	for _, member := range members {
		if member.Node == m.node.ID() || m.rollbackChecks.canSkip(member.Node) {
			continue
		}
		response, err := m.queryPeerIndex(ctx, member)
		if err != nil {
			incomplete = true
			continue
		}
		m.rollbackChecks.markResponded(member.Node)

		// The log is growing, so read its end only now. An earlier value could be lower than an index
		// that this node has acknowledged in the meantime, which would look like a rollback.
		if err := response.checkRollbackAndDuplicate(log.Stats().LastIndex, member.Addr); err != nil {
			m.node.StopWithError(err)
			return false
		}
	}
	return incomplete
}

// pruneAndFlushPeerIndexes deletes the indexes of removed members, and saves any changes.
func (m *Manager) pruneAndFlushPeerIndexes() {
	view := m.node.View()
	m.PeerIndexes.deleteFunc(func(id dkek.NodeID) bool {
		_, removed := view.Removed(id)
		return removed
	})
	if err := m.PeerIndexes.SavePending(); err != nil {
		m.node.Logger().Error("members: failed to save the other members' Raft log positions, will retry",
			"reason", err)
	}
}

// OtherMembersAtStart returns the other members from the list that this node saved in its previous
// run. If there is no such list, it returns the seed nodes, the members named in the node's join
// response. The directory discards both lists once the state has caught up, so call it before then.
func (d *directory) OtherMembersAtStart() []MemberIdentity {
	var others []MemberIdentity
	if list := d.StartupList.Load(); list != nil {
		for _, member := range list.Members {
			if member.Node != d.node.ID() {
				others = append(others, member)
			}
		}
		return others
	}
	for _, seed := range d.trustedSeedNodes() {
		if member, ok := seed.identity(); ok {
			others = append(others, member)
		}
	}
	return others
}
