package replog

import (
	"errors"
	"io"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// snapshotStallTimeout is how long a node waits for the next byte of a snapshot.
const snapshotStallTimeout = time.Minute

var errSnapshotStalled = errors.New("the leader has stopped sending the snapshot")

// A snapshotReceiver supervises the snapshots that leaders send to this node. It intercepts incoming
// requests on their way to hashicorp/raft, in order to record the progress of a transfer, and to abort
// one that has stalled.
type snapshotReceiver struct {
	stop <-chan struct{} // closed when the log shuts down

	// current is the snapshot that is being received or loaded into the state machine, or nil.
	current atomic.Pointer[snapshotTransfer]

	attempts atomic.Int32 // the number of snapshots offered since the node last accepted entries
}

// intercept returns the request to pass to Raft in place of rpc. It wraps snapshots, and the
// AppendEntries requests that follow one, so that the receiver sees Raft's response. It returns other
// requests unchanged.
func (r *snapshotReceiver) intercept(rpc raft.RPC) raft.RPC {
	switch request := rpc.Command.(type) {
	case *raft.InstallSnapshotRequest:
		attempt := r.attempts.Add(1)
		return r.interceptSnapshot(rpc, request, int(attempt))
	case *raft.AppendEntriesRequest:
		// A request without a previous entry, such as a heartbeat, reveals nothing about the log.
		if r.attempts.Load() > 0 && request.PrevLogEntry > 0 {
			return r.interceptResponse(rpc, func(result raft.RPCResponse) {
				if response, ok := result.Response.(*raft.AppendEntriesResponse); ok && response.Success {
					r.attempts.Store(0)
				}
			})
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
	return r.interceptResponse(rpc, func(raft.RPCResponse) {
		pipeReader.Close()
		r.current.CompareAndSwap(transfer, nil)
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

// readerFunc adapts a function to the [io.Reader] interface.
type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(p []byte) (int, error) { return f(p) }
