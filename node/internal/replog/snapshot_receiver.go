package replog

import (
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

const (
	// maxRefusalsAfterSnapshot is the number of snapshots in a row after each of which a node may refuse the
	// following entries, before it stops.
	maxRefusalsAfterSnapshot = 3
	// snapshotStallTimeout is how long a member waits for the next byte of a snapshot.
	snapshotStallTimeout = time.Minute
)

var errSnapshotStalled = errors.New("the leader has stopped sending the snapshot")

// snapshotReceiver follows the snapshots that leaders send to this member, and what comes of them.
type snapshotReceiver struct {
	stop <-chan struct{}
	disk *monitoredLog
	fail func(error)

	current atomic.Pointer[snapshotTransfer] // nil unless one is being received or restored

	mu            sync.Mutex
	restoredIndex uint64 // the last entry of the restored snapshot, until the request that follows it is answered; else 0
	attempts      int    // snapshots begun since entries were last accepted
	refusals      int    // those of them after which the following entries were refused
}

// intercept returns the request that Raft gets in place of a leader's, so that its outcome is seen here.
func (r *snapshotReceiver) intercept(rpc raft.RPC) raft.RPC {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch request := rpc.Command.(type) {
	case *raft.InstallSnapshotRequest:
		r.attempts++
		return r.interceptSnapshot(rpc, request, r.attempts)
	case *raft.AppendEntriesRequest:
		if r.attempts > 0 && request.PrevLogEntry > 0 {
			return r.interceptResponse(rpc, func(answer raft.RPCResponse) { r.recordAppendResponse(request, answer) })
		}
	}
	return rpc
}

// interceptResponse returns a request whose answer is shown to see before it is sent. If the log is closed first, that is an error.
func (r *snapshotReceiver) interceptResponse(rpc raft.RPC, see func(raft.RPCResponse)) raft.RPC {
	sender, answered := rpc.RespChan, make(chan raft.RPCResponse, 1)
	go func() {
		answer := raft.RPCResponse{Error: ErrClosed}
		select {
		case answer = <-answered:
		case <-r.stop:
		}
		see(answer)
		select {
		case sender <- answer:
		case <-r.stop:
		}
	}()
	rpc.RespChan = answered
	return rpc
}

// interceptSnapshot passes a snapshot to Raft through a pipe, which ends if no bytes come. Raft reads without a
// deadline, and meanwhile neither votes nor takes entries: a leader that hangs would block this member too.
func (r *snapshotReceiver) interceptSnapshot(rpc raft.RPC, request *raft.InstallSnapshotRequest, attempt int) raft.RPC {
	stream := rpc.Reader
	out, in := io.Pipe()
	content := &snapshotTransfer{content: out, size: request.Size, attempt: attempt}
	copied := make(chan struct{})
	go func() {
		defer close(copied)
		_, err := io.Copy(in, readerFunc(func(into []byte) (int, error) {
			defer time.AfterFunc(snapshotStallTimeout, func() { in.CloseWithError(errSnapshotStalled) }).Stop()
			return stream.Read(into)
		}))
		in.CloseWithError(err)
		_, _ = io.Copy(io.Discard, stream) // the transport would take the rest for the next request
	}()
	rpc.Reader = readerFunc(func(into []byte) (int, error) {
		r.current.Store(content) // only now: Raft may have been busy with an earlier snapshot
		return content.Read(into)
	})
	return r.interceptResponse(rpc, func(answer raft.RPCResponse) {
		out.Close()
		r.current.CompareAndSwap(content, nil)
		if response, ok := answer.Response.(*raft.InstallSnapshotResponse); ok && response.Success {
			r.mu.Lock()
			r.restoredIndex = request.LastLogIndex
			r.mu.Unlock()
		}
		<-copied // after the answer, the transport reads the stream again
	})
}

// recordAppendResponse stops a node whose log does not continue from the snapshots that it is sent. The number
// of snapshots alone does not show that: a slow link, a busy leader or a full disk also repeat them.
func (r *snapshotReceiver) recordAppendResponse(request *raft.AppendEntriesRequest, answer raft.RPCResponse) {
	response, ok := answer.Response.(*raft.AppendEntriesResponse)
	if !ok || response.Term != request.Term { // a former leader's entries are refused whatever the log has
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case response.Success:
		r.restoredIndex, r.attempts, r.refusals = 0, 0, 0
	case request.PrevLogEntry == r.restoredIndex && r.disk.failure.Load() == nil:
		r.restoredIndex = 0
		if r.refusals++; r.refusals >= maxRefusalsAfterSnapshot {
			r.fail(fmt.Errorf("node: restored %d snapshots in a row (the last at entry %d) and refused the entries that follow each: "+
				"this node's log differs from the cluster's; start it again, which drops that log", r.refusals, request.PrevLogEntry))
		}
	}
}

// readerFunc is a function as an io.Reader.
type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(into []byte) (int, error) { return f(into) }
