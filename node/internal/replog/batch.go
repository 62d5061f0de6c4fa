package replog

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// maxGather is the longest time for which a command waits for others. It matters only where a
// commit takes longer than that, because members are far from each other.
const maxGather = 5 * time.Millisecond

// batches lets commands that are proposed at the same time share Raft's batches. All of a batch
// costs one write and sync of each log, and one message to each member. Raft itself gathers only
// what arrives while it writes its own log, which is one command or a few.
//
// So while commands are being committed, others wait for that, or for maxGather. A command that is
// alone never waits.
type batches[F raft.Future] struct {
	apply   func(command []byte) F
	drained wait.Signal // Raft has answered all commands that it had

	mu      sync.Mutex
	flying  int // commands that Raft has
	waiting []*waitingCommand[F]
	timer   *time.Timer // flushes waiting; nil if it is empty
}

// waitingCommand is a command that Raft does not have yet.
type waitingCommand[F raft.Future] struct {
	command []byte
	given   chan struct{} // closed when future is set
	future  F
}

// append gives the command to Raft, and returns when Raft has answered.
func (b *batches[F]) append(command []byte) F {
	future := b.give(command)
	future.Error()
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.flying--; b.flying == 0 {
		b.flush()
		b.drained.Fire()
	}
	return future
}

// busy reports whether commands are being committed.
func (b *batches[F]) busy() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.flying > 0
}

// give returns when Raft has the command.
func (b *batches[F]) give(command []byte) F {
	b.mu.Lock()
	if b.flying == 0 {
		b.flying++
		b.mu.Unlock()
		return b.apply(command)
	}
	w := &waitingCommand[F]{command: command, given: make(chan struct{})}
	b.waiting = append(b.waiting, w)
	if b.timer == nil {
		b.timer = time.AfterFunc(maxGather, func() {
			b.mu.Lock()
			defer b.mu.Unlock()
			b.flush()
		})
	}
	b.mu.Unlock()
	<-w.given
	return w.future
}

// flush gives Raft all commands that wait. With mu held. It is one goroutine that gives them, so
// that Raft finds them together: its channel has room for a whole batch.
func (b *batches[F]) flush() {
	if b.timer != nil {
		b.timer.Stop()
		b.timer = nil
	}
	b.flying += len(b.waiting)
	for _, w := range b.waiting {
		w.future = b.apply(w.command)
		close(w.given)
	}
	b.waiting = nil
}
