package replog

import (
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// sharedEnd returns the last committed entry that an AppendEntries request shows: its sender has
// that entry on disk, and so has its receiver after it answered with success.
func sharedEnd(request *raft.AppendEntriesRequest) uint64 {
	end := request.PrevLogEntry
	if n := len(request.Entries); n > 0 {
		end = request.Entries[n-1].Index
	}
	return min(end, request.LeaderCommitIndex)
}

// noteAnswer reports which entry the answering member has.
func (t *ackedTransport) noteAnswer(id raft.ServerID, request *raft.AppendEntriesRequest, response *raft.AppendEntriesResponse) {
	if end := sharedEnd(request); end > 0 && response.Success && response.Term == request.Term {
		t.peerHas(id, end)
		t.backlogs.accepted(id, request)
	}
}

// noteRequest reports which entry the leader has that sent a request.
func (t *ackedTransport) noteRequest(rpc raft.RPC) {
	request, ok := rpc.Command.(*raft.AppendEntriesRequest)
	if !ok {
		return
	}
	if end := sharedEnd(request); end > 0 {
		t.peerHas(raft.ServerID(request.RPCHeader.ID), end)
	}
}

// Consumer implements raft.Transport. It returns the requests that forward passes on.
func (t *ackedTransport) Consumer() <-chan raft.RPC { return t.requests }

// forward notes and corrects requests, and passes them on to Raft unless refuse has answered them. It ends
// when stop is closed or mayEnter returns false.
func (t *ackedTransport) forward(stop <-chan struct{}, refuse, mayEnter func(raft.RPC) bool, corrected func(raft.RPC) raft.RPC) {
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
			t.noteRequest(rpc)
			rpc = nameCandidate(rpc)
			select {
			case <-stop:
				return
			case t.requests <- corrected(rpc):
			}
		}
	}
}

// mayEnter returns a function that checks each member before its first request is accepted.
// Heartbeats do not come this way: they carry no entry and ask for no vote.
func (l *Raft) mayEnter() func(raft.RPC) bool {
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
func (t *ackedTransport) AppendEntriesPipeline(id raft.ServerID, target raft.ServerAddress) (raft.AppendPipeline, error) {
	inner, err := t.raftTransport.AppendEntriesPipeline(id, target)
	if err != nil {
		return nil, err // compared by Raft
	}
	p := &notedPipeline{AppendPipeline: inner, answers: make(chan raft.AppendFuture), closed: make(chan struct{}),
		sending: wait.NewLock()}
	p.hold = func(request *raft.AppendEntriesRequest) bool { return t.repeats.hold(id, request) }
	go p.forward(func(answer raft.AppendFuture) {
		t.noteAnswer(id, answer.Request(), answer.Response())
		t.repeats.note(id, answer)
	})
	if t.announce != nil {
		go t.announce(p)
	}
	return p, nil
}

// notedPipeline is a pipeline whose answers are noted on their way to Raft. After a refusal, Raft
// takes no more answers but may still be sending, and a pipeline's sender waits until its answers
// are taken. So later answers are dropped here. Otherwise Raft would never send to this follower
// again, and never end.
type notedPipeline struct {
	raft.AppendPipeline
	hold    func(*raft.AppendEntriesRequest) (send bool)
	answers chan raft.AppendFuture
	once    sync.Once
	closed  chan struct{}

	sending  wait.Lock                                 // Raft and announce both send; guards last
	last     *raft.AppendEntriesRequest                // the last one that was sent
	accepted atomic.Pointer[raft.AppendEntriesRequest] // the last one that the member accepted
	answered wait.Signal                               // accepted has changed
}

// AppendEntries returns no future for a request that is dropped. Raft reads only those of Consumer.
func (p *notedPipeline) AppendEntries(request *raft.AppendEntriesRequest,
	response *raft.AppendEntriesResponse) (raft.AppendFuture, error) {
	if !p.hold(request) {
		return nil, nil
	}
	p.sending <- struct{}{}
	defer p.sending.Give()
	p.last = request
	return p.AppendPipeline.AppendEntries(request, response)
}

func (p *notedPipeline) Consumer() <-chan raft.AppendFuture { return p.answers }

func (p *notedPipeline) Close() error {
	p.once.Do(func() { close(p.closed) })
	return p.AppendPipeline.Close()
}

func (p *notedPipeline) forward(note func(raft.AppendFuture)) {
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
			case p.answers <- answer:
			}
			request, response := answer.Request(), answer.Response()
			if over = !response.Success || response.Term > request.Term; !over {
				p.accepted.Store(request)
				p.answered.Fire()
			}
		}
	}
}
