package replog

import (
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// committedMatchIndex returns the last committed entry that an AppendEntries request shows: its sender has
// that entry on disk, and so has its receiver after it answered with success.
func committedMatchIndex(request *raft.AppendEntriesRequest) uint64 {
	end := request.PrevLogEntry
	if n := len(request.Entries); n > 0 {
		end = request.Entries[n-1].Index
	}
	return min(end, request.LeaderCommitIndex)
}

// recordResponse reports which entry the answering member has.
func (t *trackingTransport) recordResponse(id raft.ServerID, request *raft.AppendEntriesRequest, response *raft.AppendEntriesResponse) {
	if end := committedMatchIndex(request); end > 0 && response.Success && response.Term == request.Term {
		t.onPeerIndex(id, end)
		t.backlogs.recordAccepted(id, request)
	}
}

// recordRequest reports which entry the leader has that sent a request.
func (t *trackingTransport) recordRequest(rpc raft.RPC) {
	request, ok := rpc.Command.(*raft.AppendEntriesRequest)
	if !ok {
		return
	}
	if end := committedMatchIndex(request); end > 0 {
		t.onPeerIndex(raft.ServerID(request.RPCHeader.ID), end)
	}
}

// Consumer implements raft.Transport. It returns the requests that forward passes on.
func (t *trackingTransport) Consumer() <-chan raft.RPC { return t.inbound }

// forwardRequests notes and corrects requests, and passes them on to Raft unless refuse has answered them. It ends
// when stop is closed or newMemberChecker returns false.
func (t *trackingTransport) forwardRequests(stop <-chan struct{}, refuse, mayEnter func(raft.RPC) bool, corrected func(raft.RPC) raft.RPC) {
	for {
		select {
		case <-stop:
			return
		case rpc := <-t.raftTransport.Consumer():
			if refuse(rpc) {
				continue
			}
			if !mayEnter(rpc) {
				return
			}
			t.recordRequest(rpc)
			rpc = addCandidateID(rpc)
			select {
			case <-stop:
				return
			case t.inbound <- corrected(rpc):
			}
		}
	}
}

// newMemberChecker returns a function that checks each member before its first request is accepted.
// Heartbeats do not come this way: they carry no entry and ask for no vote.
func (l *Raft) newMemberChecker() func(raft.RPC) bool {
	met := map[string]bool{}
	return func(rpc raft.RPC) bool {
		request, ok := rpc.Command.(raft.WithRPCHeader)
		if !ok || l.config.CheckMember == nil {
			return true
		}
		from := string(request.GetRPCHeader().ID)
		if met[from] {
			return true
		}
		met[from] = true
		if err := l.config.CheckMember(raft.ServerID(from), l.raft.LastIndex); err != nil {
			l.fail(err)
			return false
		}
		return true
	}
}

// AppendEntriesPipeline implements raft.Transport.
func (t *trackingTransport) AppendEntriesPipeline(id raft.ServerID, target raft.ServerAddress) (raft.AppendPipeline, error) {
	inner, err := t.raftTransport.AppendEntriesPipeline(id, target)
	if err != nil {
		return nil, err // compared by Raft
	}
	p := &trackingPipeline{AppendPipeline: inner, responses: make(chan raft.AppendFuture), closed: make(chan struct{}),
		sendLock: wait.NewLock()}
	p.waitToSend = func(request *raft.AppendEntriesRequest) bool { return t.idleThrottle.waitToSend(id, request) }
	go p.forwardResponses(func(answer raft.AppendFuture) {
		t.recordResponse(id, answer.Request(), answer.Response())
		t.idleThrottle.recordResponse(id, answer)
	})
	if t.runCommitNotifier != nil {
		go t.runCommitNotifier(p)
	}
	return p, nil
}

// trackingPipeline is a pipeline whose answers are noted on their way to Raft. After a refusal, Raft
// takes no more answers but may still be sending, and a pipeline's sender waits until its answers
// are taken. So later answers are dropped here. Otherwise Raft would never send to this follower
// again, and never end.
type trackingPipeline struct {
	raft.AppendPipeline
	waitToSend func(*raft.AppendEntriesRequest) (send bool)
	responses  chan raft.AppendFuture
	closeOnce  sync.Once
	closed     chan struct{}

	sendLock        wait.Lock                                 // Raft and announce both send; guards last
	lastSent        *raft.AppendEntriesRequest                // the last one that was sent
	lastAccepted    atomic.Pointer[raft.AppendEntriesRequest] // the last one that the member accepted
	acceptedChanged wait.Signal                               // accepted has changed
}

// AppendEntries returns no future for a request that is dropped. Raft reads only those of Consumer.
func (p *trackingPipeline) AppendEntries(request *raft.AppendEntriesRequest,
	response *raft.AppendEntriesResponse) (raft.AppendFuture, error) {
	if !p.waitToSend(request) {
		return nil, nil
	}
	p.sendLock <- struct{}{}
	defer p.sendLock.Give()
	p.lastSent = request
	return p.AppendPipeline.AppendEntries(request, response)
}

func (p *trackingPipeline) Consumer() <-chan raft.AppendFuture { return p.responses }

func (p *trackingPipeline) Close() error {
	p.closeOnce.Do(func() { close(p.closed) })
	return p.AppendPipeline.Close()
}

func (p *trackingPipeline) forwardResponses(note func(raft.AppendFuture)) {
	over := false
	for {
		select {
		case <-p.closed:
			return
		case answer := <-p.AppendPipeline.Consumer():
			note(answer)
			if over {
				continue
			}
			select {
			case <-p.closed:
				return
			case p.responses <- answer:
			}
			request, response := answer.Request(), answer.Response()
			if over = !response.Success || response.Term > request.Term; !over {
				p.lastAccepted.Store(request)
				p.acceptedChanged.Fire()
			}
		}
	}
}
