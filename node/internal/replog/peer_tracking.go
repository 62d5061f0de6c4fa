package replog

import (
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file contains the parts of [trackingTransport], a wrapper around Raft's transport, that
// intercept incoming requests and outgoing pipelines. A pipeline is a stream on which a leader sends
// AppendEntries requests to one follower without waiting for each response.
//
// From that traffic, the transport learns which committed entries other members have on disk, and
// reports this to [RaftConfig.OnPeerIndex]. The node uses the information to detect a member whose
// data directory has been rolled back to an older copy.

// committedMatchIndex returns the index up to which the sender of request, and any receiver that
// accepts it, are known to have the same committed entries. That is the index at which the request
// ends, or the leader's commit index if that is lower. For a heartbeat, it is 0.
func committedMatchIndex(request *raft.AppendEntriesRequest) uint64 {
	lastIndex := request.PrevLogEntry
	if n := len(request.Entries); n > 0 {
		lastIndex = request.Entries[n-1].Index
	}
	return min(lastIndex, request.LeaderCommitIndex)
}

// recordResponse records the progress of member id, if its response shows that it accepted request.
func (t *trackingTransport) recordResponse(id raft.ServerID,
	request *raft.AppendEntriesRequest, response *raft.AppendEntriesResponse) {
	index := committedMatchIndex(request)
	accepted := response.Success && response.Term == request.Term
	if accepted && index > 0 {
		t.onPeerIndex(id, index)
		// While a member catches up from a snapshot, the entries that it still needs (its backlog) are
		// exempt from compaction. The entries in this request no longer have to be.
		t.backlogs.recordAccepted(id, request)
	}
}

// recordRequest records the progress of the leader that sent rpc, if rpc is an AppendEntries request.
func (t *trackingTransport) recordRequest(rpc raft.RPC) {
	request, ok := rpc.Command.(*raft.AppendEntriesRequest)
	if !ok {
		return
	}
	if index := committedMatchIndex(request); index > 0 {
		t.onPeerIndex(raft.ServerID(request.RPCHeader.ID), index)
	}
}

// Consumer implements [raft.Transport]. [trackingTransport.forwardRequests] feeds the channel.
func (t *trackingTransport) Consumer() <-chan raft.RPC { return t.inbound }

// forwardRequests passes incoming requests from the wrapped transport to Raft, until stop is closed.
// Each request goes through three hooks, in this order, unless an earlier one stops it:
//
//   - reject returns true if it has responded to the request itself, so that Raft must not receive it.
//     After a restore from a backup, it rejects requests from members that have not been restored.
//   - checkSender returns false if the log must stop (see newMemberChecker). forwardRequests then returns.
//   - rewrite returns the request in the form in which Raft is to receive it. It applies workarounds
//     for faults in hashicorp/raft.
//
// Heartbeats do not pass through here, because the network transport has a separate handler for them.
func (t *trackingTransport) forwardRequests(stop <-chan struct{},
	reject, checkSender func(raft.RPC) bool, rewrite func(raft.RPC) raft.RPC) {
	for {
		select {
		case <-stop:
			return
		case rpc := <-t.raftTransport.Consumer():
			rejected := reject(rpc)
			if rejected {
				continue
			}
			mayContinue := checkSender(rpc)
			if !mayContinue {
				return
			}
			t.recordRequest(rpc)
			rpc = addCandidateID(rpc) // so that Raft records a vote under the node ID as well as the address
			rpc = rewrite(rpc)
			select {
			case <-stop:
				return
			case t.inbound <- rpc:
			}
		}
	}
}

// newMemberChecker returns the checkSender hook for [trackingTransport.forwardRequests]. The hook
// calls [RaftConfig.CheckMember] for the first request from each member. If that fails, it stops the
// log and returns false. The hook is not safe for concurrent use.
//
// CheckMember queries the member to find out whether this node's log once had more entries than it has
// now. That must happen before Raft receives the request, whose entries could hide such a rollback.
//
// Heartbeats escape the check, which is harmless because they carry no entries and request no vote.
func (l *Raft) newMemberChecker() func(raft.RPC) bool {
	checked := map[string]bool{}
	return func(rpc raft.RPC) bool {
		request, ok := rpc.Command.(raft.WithRPCHeader)
		if !ok || l.config.CheckMember == nil {
			return true
		}
		sender := string(request.GetRPCHeader().ID)
		if checked[sender] {
			return true
		}
		checked[sender] = true
		if err := l.config.CheckMember(raft.ServerID(sender), l.raft.LastIndex); err != nil {
			l.fail(err)
			return false
		}
		return true
	}
}

// AppendEntriesPipeline implements [raft.Transport]. It opens a pipeline to the member, and wraps it
// in a [trackingPipeline].
func (t *trackingTransport) AppendEntriesPipeline(id raft.ServerID,
	target raft.ServerAddress) (raft.AppendPipeline, error) {
	inner, err := t.raftTransport.AppendEntriesPipeline(id, target)
	if err != nil {
		return nil, err // not wrapped, because Raft compares it with ==
	}
	p := &trackingPipeline{
		AppendPipeline: inner,
		responses:      make(chan raft.AppendFuture),
		closed:         make(chan struct{}),
		sendLock:       wait.NewLock(),
	}
	p.waitToSend = func(request *raft.AppendEntriesRequest) bool { return t.idleThrottle.waitToSend(id, request) }
	go p.forwardResponses(func(future raft.AppendFuture) {
		t.recordResponse(id, future.Request(), future.Response())
		t.idleThrottle.recordResponse(id, future)
	})
	if t.runCommitNotifier != nil {
		go t.runCommitNotifier(p) // OpenRaft sets this to [Raft.commitNoticeLoop]
	}
	return p, nil
}

// A trackingPipeline wraps the pipeline over which a leader streams entries to one follower. It
// records the responses on their way to Raft. It also lets the [idleThrottle] hold back the empty
// requests with which an idle leader repeats a commit index that the follower already knows.
//
// Besides Raft, [Raft.commitNoticeLoop] sends on the pipeline, in order to notify the follower promptly
// of a new commit index. It does so only while lastSent equals lastAccepted, which means that no
// request is outstanding.
type trackingPipeline struct {
	raft.AppendPipeline
	waitToSend func(*raft.AppendEntriesRequest) (send bool) // see [idleThrottle.waitToSend]
	responses  chan raft.AppendFuture                       // completed requests, on their way to Raft
	closeOnce  sync.Once
	closed     chan struct{} // closed by Close

	sendLock        wait.Lock                                 // held while sending; guards lastSent
	lastSent        *raft.AppendEntriesRequest                // nil until a request has been sent
	lastAccepted    atomic.Pointer[raft.AppendEntriesRequest] // nil until the follower has accepted one
	acceptedChanged wait.Signal                               // fires when lastAccepted changes
}

// AppendEntries implements [raft.AppendPipeline]. It blocks while the idle throttle holds the request
// back. If the throttle drops the request, the returned future is nil. That is safe because Raft
// ignores the returned future, and uses only those that it receives from Consumer.
func (p *trackingPipeline) AppendEntries(request *raft.AppendEntriesRequest,
	response *raft.AppendEntriesResponse) (raft.AppendFuture, error) {
	if !p.waitToSend(request) {
		return nil, nil
	}
	p.sendLock <- struct{}{} // acquire the lock, which is a channel
	defer p.sendLock.Release()
	p.lastSent = request
	return p.AppendPipeline.AppendEntries(request, response)
}

// Consumer implements [raft.AppendPipeline].
func (p *trackingPipeline) Consumer() <-chan raft.AppendFuture { return p.responses }

// Close implements [raft.AppendPipeline].
func (p *trackingPipeline) Close() error {
	p.closeOnce.Do(func() { close(p.closed) })
	return p.AppendPipeline.Close()
}

// forwardResponses calls record for each response and passes the response on to Raft, until the
// pipeline is closed.
//
// Once the follower has rejected a request, Raft stops receiving responses, but may still be sending
// requests. A send blocks until the earlier responses have been received. Raft could thus deadlock:
// it would never send to this follower again, and could not shut down. So after the first rejection,
// forwardResponses keeps receiving and recording responses, but no longer passes them on.
func (p *trackingPipeline) forwardResponses(record func(raft.AppendFuture)) {
	rejected := false
	for {
		select {
		case <-p.closed:
			return
		case future := <-p.AppendPipeline.Consumer():
			record(future)
			if rejected {
				continue
			}
			select {
			case <-p.closed:
				return
			case p.responses <- future:
			}
			request, response := future.Request(), future.Response()
			rejected = !response.Success || response.Term > request.Term
			if !rejected {
				p.lastAccepted.Store(request)
				p.acceptedChanged.Broadcast()
			}
		}
	}
}
