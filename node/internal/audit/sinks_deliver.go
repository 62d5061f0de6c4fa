package audit

import (
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/auditsink"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/auditlog"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file sends audit records in batches to a sink, an external destination such as a file or a webhook.
// A batch can contain two kinds of record:
//
//   - Use records describe operations on this node. They wait in a queue that all sinks share. A record's
//     position is the number of records that were queued before it.
//   - Change records come from the replicated state and have sequence numbers. Those that the state evicts
//     before the sink receives them form a gap, which [Sinks.fillGaps] delivers separately.

const (
	// maxBatch is the maximum number of records of each kind (use and change) in a batch.
	maxBatch = 500
	// Failed batches are retried with exponential backoff between these limits.
	minRetryDelay, maxRetryDelay = 100 * time.Millisecond, 2 * time.Second
)

// errSendTimeout indicates that a sink did not accept a batch within sendTimeout.
var errSendTimeout = fmt.Errorf("the sink did not accept the records within %v", words.Duration(sendTimeout))

// An outlet is a sink together with its delivery state.
type outlet struct {
	*auditsink.Sink
	wake     chan struct{} // notifies deliver of a new use record
	gapFound chan struct{} // notifies fillGaps that there may be a new gap
	sendLock wait.Lock     // serialises calls of the sink's Send and Close methods

	// The following fields are guarded by Sinks.mu.
	progress          // which change records the sink has received
	nextUsePos uint64 // the position of the next use record to send; see useChain
	lost       uint64 // the number of records given up as undeliverable
	batchLimit uint64 // the current limit for each kind of record; see adjustBatchLimit
	lastErr    error  // why the last batch failed
	gapErr     error  // why the last attempt to fill the gaps failed
}

// A batch holds encoded records, and the progress that a sink makes by accepting them.
type batch struct {
	lines            [][]byte
	usesFrom, usesTo uint64     // the positions of the use records, excluding usesTo
	lastChange       checkpoint // the last change record, or zero if there is none
}

// deliver sends records to a sink, retrying after failures, until ctx is done. It then closes the sink.
func (s *Sinks) deliver(ctx context.Context, o *outlet) {
	defer func() {
		_ = o.sendLock.Acquire(context.Background()) // cannot fail with this context
		defer o.sendLock.Release()
		o.Close()
	}()
	retryDelay := minRetryDelay
	for ctx.Err() == nil {
		changed := s.source.changed() // obtained before the state is read, so that no change is missed
		b := s.nextBatch(o)
		if len(b.lines) == 0 {
			select {
			case <-ctx.Done():
			case <-changed:
			case <-o.wake:
			}
			continue
		}
		err := s.send(ctx, o, b.lines)
		if err != nil && ctx.Err() != nil {
			return
		}
		s.recordBatchResult(o, b, err)
		if err == nil {
			retryDelay = minRetryDelay
			continue
		}
		wait.Sleep(ctx, retryDelay)
		retryDelay = min(2*retryDelay, maxRetryDelay)
	}
}

// nextBatch returns the oldest records that a sink is missing, except those in gaps. It also aligns the
// sink's progress with the state: it rewinds after a restore, and adds a gap for evicted records.
func (s *Sinks) nextBatch(o *outlet) batch {
	state := s.source.state()
	s.mu.Lock()
	limit := o.batchLimit
	// s.uses.backlog is the shared queue, and s.uses.dropped is the position of its first record.
	start := o.nextUsePos - s.uses.dropped
	end := min(start+limit, uint64(len(s.uses.backlog)))
	b := batch{usesFrom: o.nextUsePos, lines: slices.Clone(s.uses.backlog[start:end])}
	b.usesTo = b.usesFrom + uint64(len(b.lines))

	stateUsable, progressChanged := o.align(state)
	lastSentSeq := o.Sent
	s.progressDirty = s.progressDirty || progressChanged
	s.mu.Unlock()
	if progressChanged {
		notify(o.gapFound)
		s.deliveryChanged.Broadcast()
	}
	if !stateUsable {
		return b // the state is behind the sink, as during log replay, so send only use records
	}

	for r := range state.Audit(lastSentSeq + 1) {
		if r.Seq > lastSentSeq+limit {
			break
		}
		record := auditlog.FromChange(s.source.cluster, r)
		b.lines = append(b.lines, record.MarshalLine())
		b.lastChange = checkpoint{r.Seq, r.Hash}
	}
	return b
}

// adjustBatchLimit halves the batch size after a failure, in case the size was the cause. After a full
// batch has succeeded, it raises the limit to what the sink can be expected to accept in 80% of
// sendTimeout, but at most doubles it. The caller must hold Sinks.mu.
func (o *outlet) adjustBatchLimit(lines int, elapsed time.Duration, err error) {
	const target = sendTimeout * 4 / 5
	switch count := uint64(lines); {
	case err != nil && count > 1:
		o.batchLimit = max(1, min(o.batchLimit, count)/2)
	case err == nil && count >= o.batchLimit && elapsed < target:
		elapsed = max(elapsed, target/2) // limits the growth to a factor of 2
		estimate := uint64(math.Ceil(float64(o.batchLimit) * float64(target) / float64(elapsed)))
		o.batchLimit = min(estimate, maxBatch)
	}
}

// sendAll sends lines in batches of at most o.batchLimit, and stops at the first error.
func (s *Sinks) sendAll(ctx context.Context, o *outlet, lines [][]byte) error {
	for len(lines) > 0 {
		s.mu.Lock()
		count := min(int(o.batchLimit), len(lines))
		s.mu.Unlock()
		if err := s.send(ctx, o, lines[:count]); err != nil {
			return err
		}
		lines = lines[count:]
	}
	return nil
}

// send sends one batch and adjusts the batch limit. After sendTimeout it returns an error even if the
// sink's Send method is still running, because a write to a file cannot be interrupted.
func (s *Sinks) send(ctx context.Context, o *outlet, lines [][]byte) (err error) {
	ctx, cancel := context.WithTimeoutCause(ctx, sendTimeout, errSendTimeout)
	defer cancel()
	if err := o.sendLock.Acquire(ctx); err != nil {
		return err
	}
	began := time.Now()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		o.adjustBatchLimit(len(lines), time.Since(began), err)
	}()
	done := make(chan error, 1)
	go func() {
		defer o.sendLock.Release()
		if err := checkReserve(datadir.DiskUsage(o.Dir)); err != nil {
			done <- err
			return
		}
		done <- o.Send(ctx, lines)
	}()
	select {
	case err := <-done:
		if err != nil && ctx.Err() != nil {
			return context.Cause(ctx) // report the timeout or shutdown that interrupted the sink
		}
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// checkReserve returns an error if a file sink's disk is nearly full, because the node's Raft log may be
// on the same disk. disk is nil if the sink has no directory or the free space is unknown.
func checkReserve(disk *api.Disk) error {
	const reserveDivisor = 16 // a sixteenth of the disk is reserved, up to datadir.MaxReserve
	if disk != nil && disk.Free < min(disk.Size/reserveDivisor, datadir.MaxReserve) {
		return fmt.Errorf("the sink's disk is full: the last %d KiB are reserved for the node's own files; "+
			"free some space on that disk",
			disk.Free>>10)
	}
	return nil
}

// recordBatchResult updates the delivery state after an attempt to send b. It then wakes the operations
// that are waiting for a required sink, which is one that must accept their records before they complete.
func (s *Sinks) recordBatchResult(o *outlet, b batch, err error) {
	s.mu.Lock()
	startedFailing := err != nil && o.lastErr == nil
	recovered := err == nil && o.lastErr != nil
	o.lastErr = err
	if err == nil {
		s.markUsesDelivered(o, b.usesFrom, b.usesTo)
		if b.lastChange.Seq != 0 {
			o.advanceTo(b.lastChange)
			s.progressDirty = true
		}
	}
	switch {
	case o.Required && startedFailing:
		s.failingRequired.Add(1)
	case o.Required && recovered:
		s.failingRequired.Add(-1)
	}
	lost := o.lost
	s.mu.Unlock()
	s.deliveryChanged.Broadcast()
	switch {
	case startedFailing:
		s.node.Logger().Error("audit: cannot deliver records to a sink, will retry",
			"sink", o.Name, "required", o.Required, "reason", err)
	case recovered:
		s.node.Logger().Info("audit: a sink is accepting records again", "sink", o.Name, "lost", lost)
	}
}
