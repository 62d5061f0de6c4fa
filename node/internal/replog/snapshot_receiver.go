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
	// maxRejectionsAfterSnapshot is how many times in a row a node may restore a snapshot and then
	// reject the entries that follow it. On reaching this count, the node stops its log.
	maxRejectionsAfterSnapshot = 3

	// snapshotStallTimeout is how long a node waits for the next byte of a snapshot.
	snapshotStallTimeout = time.Minute
)

var errSnapshotStalled = errors.New("the leader has stopped sending the snapshot")

// A snapshotReceiver supervises the snapshots that leaders send to this node. It intercepts incoming
// requests on their way to hashicorp/raft, for three purposes:
//
//   - It records the progress of a transfer.
//   - It aborts a transfer that has stalled.
//   - It detects a node whose log conflicts with the snapshots. Such a node restores a snapshot,
//     rejects the entries that follow, is sent another snapshot, and so on for ever.
//
// To restore a snapshot here means to load it into the state machine.
type snapshotReceiver struct {
	stop      <-chan struct{} // closed when the log shuts down
	monitored *monitoredLog   // records whether the last write to the log failed
	fail      func(error)     // stops the log permanently

	// current is the snapshot that is being received or restored, or nil.
	current atomic.Pointer[snapshotTransfer]

	mu sync.Mutex // guards the following fields
	// restoredIndex is the last index of the snapshot that has just been restored. It is reset to 0
	// when the node accepts entries, or when a rejection has been counted for that snapshot.
	restoredIndex uint64
	attempts      int // the number of snapshots offered since the node last accepted entries
	rejections    int // how many of those were restored, and followed by a rejection of the next entries
}

// intercept returns the request to pass to Raft in place of rpc. It wraps snapshots, and the
// AppendEntries requests that follow one, so that the receiver sees Raft's response. It returns other
// requests unchanged.
func (r *snapshotReceiver) intercept(rpc raft.RPC) raft.RPC {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch request := rpc.Command.(type) {
	case *raft.InstallSnapshotRequest:
		r.attempts++
		return r.interceptSnapshot(rpc, request, r.attempts)
	case *raft.AppendEntriesRequest:
		// Observe the responses from the first snapshot until the node accepts entries again. A request
		// without a previous entry, such as a heartbeat, reveals nothing about the log.
		if r.attempts > 0 && request.PrevLogEntry > 0 {
			return r.interceptResponse(rpc, func(result raft.RPCResponse) { r.recordAppendResponse(request, result) })
		}
	}
	return rpc
}

// interceptResponse returns a copy of rpc whose response is passed to observe before it goes to the
// sender. If the log shuts down before Raft responds, observe receives a response with [ErrClosed].
func (r *snapshotReceiver) interceptResponse(rpc raft.RPC, observe func(raft.RPCResponse)) raft.RPC {
	replyTo := rpc.RespChan
	fromRaft := make(chan raft.RPCResponse, 1)
	go func() {
		result := raft.RPCResponse{Error: ErrClosed}
		select {
		case result = <-fromRaft:
		case <-r.stop:
		}
		observe(result)
		select {
		case replyTo <- result:
		case <-r.stop:
		}
	}()
	rpc.RespChan = fromRaft
	return rpc
}

// interceptSnapshot returns a copy of rpc from which Raft reads the snapshot through a pipe. The pipe
// fails if the leader sends nothing for snapshotStallTimeout.
//
// Raft reads a snapshot in its main loop and without a deadline, and meanwhile neither votes nor
// accepts entries. Without the pipe, a leader that hangs during a transfer would block this node too.
func (r *snapshotReceiver) interceptSnapshot(rpc raft.RPC, request *raft.InstallSnapshotRequest, attempt int) raft.RPC {
	stream := rpc.Reader
	pipeReader, pipeWriter := io.Pipe()
	transfer := &snapshotTransfer{content: pipeReader, size: request.Size, attempt: attempt}
	copyDone := make(chan struct{})
	go func() {
		defer close(copyDone)
		copySnapshotToPipe(pipeWriter, stream)
	}()

	rpc.Reader = readerFunc(func(p []byte) (int, error) {
		// Publish the transfer only once Raft reads it. Until then, Raft may still be busy with an
		// earlier snapshot.
		r.current.Store(transfer)
		return transfer.Read(p)
	})
	return r.interceptResponse(rpc, func(result raft.RPCResponse) {
		pipeReader.Close()
		r.current.CompareAndSwap(transfer, nil)
		if response, ok := result.Response.(*raft.InstallSnapshotResponse); ok && response.Success {
			r.mu.Lock()
			r.restoredIndex = request.LastLogIndex
			r.mu.Unlock()
		}
		// Once the transport has the response, it reads the next request from the same connection.
		// The copy must have finished by then.
		<-copyDone
	})
}

// copySnapshotToPipe copies a snapshot from stream to pipe, and then closes pipe. If a read from
// stream blocks for snapshotStallTimeout, the pipe is closed with errSnapshotStalled. That unblocks
// the reader of the pipe, although copySnapshotToPipe itself continues to wait.
func copySnapshotToPipe(pipe *io.PipeWriter, stream io.Reader) {
	readWithTimeout := func(p []byte) (int, error) {
		stallTimer := time.AfterFunc(snapshotStallTimeout, func() { pipe.CloseWithError(errSnapshotStalled) })
		defer stallTimer.Stop()
		return stream.Read(p)
	}
	_, err := io.Copy(pipe, readerFunc(readWithTimeout))
	pipe.CloseWithError(err)

	// If the copy ended early, the transport would parse the unread bytes as the next request.
	_, _ = io.Copy(io.Discard, stream)
}

// recordAppendResponse records Raft's response to an AppendEntries request that follows a snapshot.
// It counts each rejection of the entries that directly follow a restored snapshot. After
// maxRejectionsAfterSnapshot of them with no accepted request in between, it stops the log.
//
// Counting snapshots alone would not do, because a healthy node can also be sent many of them if its
// link is slow, the leader is busy or its disk is full.
func (r *snapshotReceiver) recordAppendResponse(request *raft.AppendEntriesRequest, result raft.RPCResponse) {
	response, ok := result.Response.(*raft.AppendEntriesResponse)
	// If the terms differ, the sender is a deposed leader. Raft rejects its entries regardless of what
	// the log contains, so the rejection does not count.
	if !ok || response.Term != request.Term {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case response.Success: // the node's log matches the leader's again
		r.restoredIndex, r.attempts, r.rejections = 0, 0, 0
	case request.PrevLogEntry == r.restoredIndex && r.monitored.failure.Load() == nil:
		// The entries directly follow the snapshot, and no failed write explains their rejection.
		r.restoredIndex = 0
		r.rejections++
		if r.rejections >= maxRejectionsAfterSnapshot {
			r.fail(fmt.Errorf("node: restored %d snapshots in a row (the last at entry %d) "+
				"and rejected the entries that followed each one: "+
				"this node's Raft log conflicts with the cluster's; restart the node to discard that log",
				r.rejections, request.PrevLogEntry))
		}
	}
}

// readerFunc adapts a function to the [io.Reader] interface.
type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(p []byte) (int, error) { return f(p) }
