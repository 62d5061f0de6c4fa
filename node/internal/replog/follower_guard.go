package replog

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"

	"github.com/hashicorp/raft"
)

// errFollowerStorage is a follower's response to entries that match its log, but that it could not store.
var errFollowerStorage = errors.New("the follower cannot read or write its Raft log")

// ErrDiverged means that this server has applied entries that the leader does not have. Every leader has all
// committed entries, so that requires a member that runs from an older copy of its disk, a forced recovery, or a
// raft.Restore by a host's leader that was then deposed.
var ErrDiverged = errors.New("this server's Raft log conflicts with the leader's")

// A followerGuard corrects the way in which hashicorp/raft handles a leader's requests, so that a follower never
// returns to an earlier state or configuration, never replaces an entry that it has applied, and never applies
// one that was not committed.
//
// Its decisions depend on Raft's state, so the [heartbeatGuard] calls it only while Raft's main loop is handling no
// other request.
type followerGuard struct {
	raft func() *raft.Raft       // blocks until Raft has started
	logs raft.LogStore           // the store that Raft uses
	stop func(*raft.Raft, error) // called if the server cannot continue safely

	appliedFile *AppliedIndexFile // empty for a host program's Raft
	repairsTail bool              // logs includes a [tailRepairLog]
}

// appliedIndex returns the last index that this server has ever applied. Raft's own starts at the snapshot.
func (g followerGuard) appliedIndex() uint64 {
	return max(g.raft().AppliedIndex(), g.appliedFile.Latest().Index)
}

// handle responds to rpc itself, or passes it to deliver, possibly in a corrected form. deliver must return only after
// Raft has responded or shut down.
func (g followerGuard) handle(rpc raft.RPC, deliver func(raft.RPC)) {
	r := g.raft()
	// Raft rejects a request of an earlier term. The heartbeat guard has already made it adopt a later one.
	switch request := rpc.Command.(type) {
	case *raft.InstallSnapshotRequest:
		if request.Term == r.CurrentTerm() {
			g.handleSnapshot(rpc, request, deliver)
			return
		}
	case *raft.AppendEntriesRequest:
		isHeartbeat := request.PrevLogEntry == 0 && len(request.Entries) == 0 && request.LeaderCommitIndex == 0
		if request.Term == r.CurrentTerm() && !isHeartbeat {
			g.handleEntries(rpc, request, deliver)
			return
		}
	}
	deliver(rpc)
}

// handleSnapshot delivers a snapshot only if this server is missing part of it.
//
// Raft installs any snapshot, and adopts its configuration. It then applies the later entries of its log again, but
// takes configurations only from entries that are new to it. The server could thus end up with a configuration in
// which it is the only voter.
func (g followerGuard) handleSnapshot(rpc raft.RPC, request *raft.InstallSnapshotRequest, deliver func(raft.RPC)) {
	r, end := g.raft(), LogEnd{Index: request.LastLogIndex, Term: request.LastLogTerm}
	matchesLog, err := g.hasEntry(end)
	own := newestSnapshotEnd(r)
	switch {
	case err != nil: // the leader will retry
	case !matchesLog && end.Index > g.appliedIndex():
		deliver(rpc)
		return
	case conflictsWithSnapshot(end, own) || (end.Index > own.Index && !matchesLog):
		err = g.stopDiverged(end)
	}
	go func() { // the transfer can take long, and must not delay heartbeats
		_, drainErr := io.Copy(io.Discard, rpc.Reader)
		err := errors.Join(err, drainErr)
		rpc.Respond(&raft.InstallSnapshotResponse{Term: request.Term, Success: err == nil}, err)
	}()
}

// hasEntry reports whether Raft's log has an entry with the given index and term.
func (g followerGuard) hasEntry(end LogEnd) (bool, error) {
	if end.Index > g.raft().LastIndex() {
		return false, nil
	}
	entry, found, err := readEntry(g.logs, end.Index)
	if err != nil {
		return false, fmt.Errorf("%w: %w", errFollowerStorage, err)
	}
	return found && entry.Term == end.Term, nil
}

// replacesEntries reports whether request has an entry that the store does not, at an index that Raft counts as used.
func (g followerGuard) replacesEntries(request *raft.AppendEntriesRequest) bool {
	lastIndex := g.raft().LastIndex()
	return slices.ContainsFunc(request.Entries, func(entry *raft.Log) bool {
		isStored, _ := g.hasEntry(LogEnd{Index: entry.Index, Term: entry.Term})
		return entry.Index <= lastIndex && !isStored
	})
}

// findAppliedConflict returns the first entry in request that would replace one that this server has applied.
func (g followerGuard) findAppliedConflict(request *raft.AppendEntriesRequest) (_ LogEnd, conflicts bool) {
	applied := g.appliedIndex()
	for _, entry := range request.Entries {
		if entry.Index > applied {
			break
		}
		// Raft does not replace an entry that it cannot read.
		if own, found, _ := readEntry(g.logs, entry.Index); found && own.Term != entry.Term {
			return LogEnd{Index: entry.Index, Term: entry.Term}, true
		}
	}
	return LogEnd{}, false
}

// handleEntries delivers a corrected copy of an AppendEntries request, and corrects the response.
func (g followerGuard) handleEntries(rpc raft.RPC, request *raft.AppendEntriesRequest, deliver func(raft.RPC)) {
	corrected := *request // with an in-memory transport, the sender shares the original

	// Raft adopts the leader's commit index up to the end of its own log, even if the request shows
	// only that a shorter prefix of the two logs matches. It could then apply a local entry that was
	// never committed. So limit the commit index to the index at which the request ends.
	corrected.LeaderCommitIndex = committedMatchIndex(request)

	r := g.raft()
	var conflict LogEnd
	var conflicts bool
	switch {
	case request.PrevLogEntry > r.LastIndex():
		// A write that failed may still have left the previous entry in the store. Raft would find it there, and
		// accept the request without ever adopting a configuration from that write. No entry has the term 0.
		corrected.PrevLogTerm = 0
	case request.PrevLogEntry <= r.AppliedIndex(): // otherwise the request follows any snapshot
		conflict, conflicts = trimToSnapshot(&corrected, newestSnapshotEnd(r))
	}
	if !conflicts {
		conflict, conflicts = g.findAppliedConflict(&corrected)
	}
	if conflicts {
		err := g.stopDiverged(conflict)
		rpc.Respond(&raft.AppendEntriesResponse{Term: request.Term, LastLog: r.LastIndex()}, err)
		return
	}

	// If Raft fails to replace entries, it misjudges where its log ends until it is restarted. It would then reject
	// every request, or skip a configuration that the failed write has left in the store.
	isFailureFatal := !g.repairsTail && g.replacesEntries(&corrected)

	responses := make(chan raft.RPCResponse, 1)
	deliver(raft.RPC{Command: &corrected, RespChan: responses})
	select {
	case result := <-responses:
		// Raft sets NoRetryBackoff if the logs do not match. Any other rejection is due to the store, but
		// would still make the leader step back, in the end to its snapshot. After an error, it only retries.
		response, ok := result.Response.(*raft.AppendEntriesResponse)
		isRejection := ok && result.Error == nil && !response.Success
		if isRejection && response.Term == request.Term && !response.NoRetryBackoff {
			result.Error = errFollowerStorage
			if isFailureFatal {
				g.stop(r, errors.New("cannot replace uncommitted entries in the Raft log; restart this server"))
			}
		}
		rpc.RespChan <- result
	default: // Raft has shut down
	}
}

// stopDiverged stops this server because it has applied another entry than the leader's, and returns the cause.
func (g followerGuard) stopDiverged(entry LogEnd) error {
	err := fmt.Errorf("%w at entry %d, which this server has already applied", ErrDiverged, entry.Index)
	g.stop(g.raft(), err)
	return err
}

// trimToSnapshot removes from request the entries that this server's snapshot includes. It returns the last of
// them, and reports whether that conflicts with the snapshot.
//
// Raft compares a request only with its log, which may not have those entries, or may have conflicting ones at their
// indexes. It would reject the request, and the leader would send a snapshot again and again. So the comparison is
// made here, and a previous index of 0 makes Raft skip its own.
func trimToSnapshot(request *raft.AppendEntriesRequest, snapshot LogEnd) (last LogEnd, conflicts bool) {
	last = LogEnd{Index: request.PrevLogEntry, Term: request.PrevLogTerm}
	if last.Index > snapshot.Index {
		return LogEnd{}, false
	}
	for len(request.Entries) > 0 && request.Entries[0].Index <= snapshot.Index {
		last = LogEnd{Index: request.Entries[0].Index, Term: request.Entries[0].Term}
		request.Entries = request.Entries[1:]
	}
	request.PrevLogEntry, request.PrevLogTerm = 0, 0
	return last, conflictsWithSnapshot(last, snapshot)
}

// conflictsWithSnapshot reports whether entry cannot be the one that the snapshot includes at its index.
func conflictsWithSnapshot(entry, snapshot LogEnd) bool {
	if entry.Index == snapshot.Index {
		return entry.Term != snapshot.Term
	}
	return entry.Index < snapshot.Index && entry.Term > snapshot.Term
}

// newestSnapshotEnd returns the last entry of the newest snapshot that r has taken or restored, or zero.
func newestSnapshotEnd(r *raft.Raft) (end LogEnd) {
	stats := r.Stats() // Raft exposes these numbers only as strings
	end.Index, _ = strconv.ParseUint(stats["last_snapshot_index"], 10, 64)
	end.Term, _ = strconv.ParseUint(stats["last_snapshot_term"], 10, 64)
	return end
}
