package replog

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// maxBatchDelay is how long a queued command waits for the commands in flight. The limit matters only
// if commits take longer than this, for example because members are far apart.
const maxBatchDelay = 5 * time.Millisecond

// A commandBatcher groups concurrent proposals so that Raft commits them in batches. A whole batch
// costs only one write and sync of each member's log, and one message to each follower. On its own,
// Raft batches only the few commands that arrive while the leader is writing to its log.
//
// If no command is in flight, a new command is submitted at once. Otherwise it is queued. The queue
// is submitted when all in-flight commands have completed, or else after maxBatchDelay.
//
// F is the type of Raft's future for a command. It is a parameter so that tests can use their own.
type commandBatcher[F raft.Future] struct {
	apply   func(command []byte) F // submits a command to Raft, without waiting for the commit
	drained wait.Signal            // fires when all in-flight commands have completed

	mu         sync.Mutex          // guards the fields below
	inFlight   int                 // number of commands that are submitted but not yet complete
	queue      []*queuedCommand[F] // commands that are waiting to be submitted
	flushTimer *time.Timer         // flushes queue after maxBatchDelay; nil if queue is empty
}

// A queuedCommand is a command that has not been submitted to Raft yet.
type queuedCommand[F raft.Future] struct {
	command   []byte
	submitted chan struct{} // closed once future is set
	future    F
}

// submitAndWait submits command to Raft, possibly as part of a batch, and returns its future once
// that has completed.
func (b *commandBatcher[F]) submitAndWait(command []byte) F {
	future := b.submit(command)
	future.Error() // blocks until the future completes; the caller examines the result

	b.mu.Lock()
	defer b.mu.Unlock()
	b.inFlight--
	if b.inFlight == 0 {
		b.flushLocked()
		b.drained.Broadcast()
	}
	return future
}

// hasInFlight reports whether any command has been submitted and has not yet completed.
func (b *commandBatcher[F]) hasInFlight() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.inFlight > 0
}

// submit submits command to Raft and returns its future. If other commands are in flight, it queues
// the command and blocks until the queue is flushed.
func (b *commandBatcher[F]) submit(command []byte) F {
	b.mu.Lock()
	if b.inFlight == 0 {
		b.inFlight++
		b.mu.Unlock()
		return b.apply(command)
	}

	queued := &queuedCommand[F]{command: command, submitted: make(chan struct{})}
	b.queue = append(b.queue, queued)
	if b.flushTimer == nil {
		b.flushTimer = time.AfterFunc(maxBatchDelay, func() {
			b.mu.Lock()
			defer b.mu.Unlock()
			b.flushLocked()
		})
	}
	b.mu.Unlock()

	<-queued.submitted
	return queued.future
}

// flushLocked submits all queued commands to Raft. The caller must hold b.mu.
//
// The commands are submitted from this one goroutine, and not by their proposers, so that they arrive
// in quick succession. Raft's channel buffers a full batch, so Raft can then pick them up together.
func (b *commandBatcher[F]) flushLocked() {
	if b.flushTimer != nil {
		b.flushTimer.Stop()
		b.flushTimer = nil
	}
	b.inFlight += len(b.queue)
	for _, queued := range b.queue {
		queued.future = b.apply(queued.command)
		close(queued.submitted)
	}
	b.queue = nil
}
