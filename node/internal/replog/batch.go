package replog

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// maxBatchDelay is the longest time for which a command waits for others. It matters only where a
// commit takes longer than that, because members are far from each other.
const maxBatchDelay = 5 * time.Millisecond

// commandBatcher lets commands that are proposed at the same time share Raft's batches. All of a batch
// costs one write and sync of each log, and one message to each member. Raft itself gathers only
// what arrives while it writes its own log, which is one command or a few.
//
// So while commands are being committed, others wait for that, or for maxBatchDelay. A command that is
// alone never waits.
type commandBatcher[F raft.Future] struct {
	apply   func(command []byte) F
	drained wait.Signal // Raft has answered all commands that it had

	mu         sync.Mutex
	inFlight   int // commands that Raft has
	queue      []*queuedCommand[F]
	flushTimer *time.Timer // flushes waiting; nil if it is empty
}

// queuedCommand is a command that Raft does not have yet.
type queuedCommand[F raft.Future] struct {
	command   []byte
	submitted chan struct{} // closed when future is set
	future    F
}

// submitAndWait gives the command to Raft, and returns when Raft has answered.
func (b *commandBatcher[F]) submitAndWait(command []byte) F {
	future := b.submit(command)
	future.Error()
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.inFlight--; b.inFlight == 0 {
		b.flushLocked()
		b.drained.Fire()
	}
	return future
}

// hasInFlight reports whether commands are being committed.
func (b *commandBatcher[F]) hasInFlight() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.inFlight > 0
}

// submit returns when Raft has the command.
func (b *commandBatcher[F]) submit(command []byte) F {
	b.mu.Lock()
	if b.inFlight == 0 {
		b.inFlight++
		b.mu.Unlock()
		return b.apply(command)
	}
	w := &queuedCommand[F]{command: command, submitted: make(chan struct{})}
	b.queue = append(b.queue, w)
	if b.flushTimer == nil {
		b.flushTimer = time.AfterFunc(maxBatchDelay, func() {
			b.mu.Lock()
			defer b.mu.Unlock()
			b.flushLocked()
		})
	}
	b.mu.Unlock()
	<-w.submitted
	return w.future
}

// flushLocked gives Raft all commands that wait. With mu held. It is one goroutine that gives them, so
// that Raft finds them together: its channel has room for a whole batch.
func (b *commandBatcher[F]) flushLocked() {
	if b.flushTimer != nil {
		b.flushTimer.Stop()
		b.flushTimer = nil
	}
	b.inFlight += len(b.queue)
	for _, w := range b.queue {
		w.future = b.apply(w.command)
		close(w.submitted)
	}
	b.queue = nil
}
