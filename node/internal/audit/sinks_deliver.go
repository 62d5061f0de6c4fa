package audit

import (
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/auditsink"
	"github.com/keycustodian/keycustodian/internal/cluster/auditlog"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// maxBatch is how many records of each kind one batch has at most.
	maxBatch = 500
	// A batch that failed is sent again after minRetryDelay, and then after twice the time, up to maxRetryDelay.
	minRetryDelay, maxRetryDelay = 100 * time.Millisecond, 2 * time.Second
)

// errSendTimeout is why a batch is given up after sendTimeout.
var errSendTimeout = fmt.Errorf("it has not taken a batch within %v", words.Duration(sendTimeout))

// outlet is a sink, and how far it has come.
type outlet struct {
	*auditsink.Sink
	wake     chan struct{} // there is a new use
	gapFound chan struct{}
	sendLock wait.Lock // held for each call of the destination

	// Under Sinks.mu.
	progress
	usesSent   uint64 // the position in the backlog up to which it has the lines
	lost       uint64
	batchLimit uint64 // records of each kind in the next batch, see resize
	lastErr    error  // why the last batch failed
	gapErr     error
}

// batch is lines for a sink, and where the sink is when it has them.
type batch struct {
	lines            [][]byte
	usesFrom, usesTo uint64
	last             checkpoint // of the changes; zero if it has none
}

// deliver sends each record to a sink, and repeats a batch until the sink takes it.
func (s *Sinks) deliver(ctx context.Context, o *outlet) {
	defer func() {
		_ = o.sendLock.Acquire(context.Background()) // it fails only if its context ends
		defer o.sendLock.Release()
		o.Close()
	}()
	for retry := minRetryDelay; ctx.Err() == nil; {
		changed := s.source.changed()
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
			retry = minRetryDelay
			continue
		}
		wait.Sleep(ctx, retry)
		retry = min(2*retry, maxRetryDelay)
	}
}

// nextBatch returns the oldest records that a sink lacks, except those in gaps.
func (s *Sinks) nextBatch(o *outlet) batch {
	state := s.source.state()
	s.mu.Lock()
	from, limit := o.usesSent-s.uses.dropped, o.batchLimit
	b := batch{usesFrom: o.usesSent, lines: slices.Clone(s.uses.backlog[from:min(from+limit, uint64(len(s.uses.backlog)))])}
	b.usesTo = b.usesFrom + uint64(len(b.lines))
	current, altered := o.align(state)
	sent := o.Sent
	s.dirty = s.dirty || altered
	s.mu.Unlock()
	if altered {
		notify(o.gapFound)
		s.delivered.Broadcast()
	}
	if !current {
		return b
	}
	for r := range state.Audit(sent + 1) {
		if r.Seq > sent+limit {
			break
		}
		record := auditlog.FromChange(s.source.cluster, r)
		b.lines, b.last = append(b.lines, record.MarshalLine()), checkpoint{r.Seq, r.Hash}
	}
	return b
}

// adjustBatchLimit halves the batches after a failure, which may be due to their size. They grow again as far
// as the time of a full one lets expect that the sink takes them within sendTimeout.
func (o *outlet) adjustBatchLimit(lines int, took time.Duration, err error) {
	const target = sendTimeout * 4 / 5
	switch count := uint64(lines); {
	case err != nil && count > 1:
		o.batchLimit = max(1, min(o.batchLimit, count)/2)
	case err == nil && count >= o.batchLimit && took < target:
		estimate := uint64(math.Ceil(float64(o.batchLimit) * float64(target) / float64(max(took, target/2))))
		o.batchLimit = min(estimate, maxBatch)
	}
}

// sendAll sends lines in as many batches as the sink needs.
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

// send gives lines to the destination. If that takes too long, the sink fails even while the call goes
// on: a write to a file cannot be interrupted.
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
		err := checkReserve(datadir.DiskUsage(o.Dir))
		if err == nil {
			err = o.Send(ctx, lines)
		}
		done <- err
	}()
	select {
	case err := <-done:
		if err == nil || ctx.Err() == nil {
			return err
		}
	case <-ctx.Done():
	}
	return context.Cause(ctx)
}

// checkReserve keeps a file from filling its disk, which may be that of the node's log.
func checkReserve(disk *api.Disk) error {
	if disk != nil && disk.Free < min(disk.Size/16, datadir.MaxReserve) {
		return fmt.Errorf("its disk is full: the last %d KiB are left for the node's own files", disk.Free>>10)
	}
	return nil
}

// recordBatchResult notes how a batch has ended, and wakes the operations that wait.
func (s *Sinks) recordBatchResult(o *outlet, b batch, err error) {
	s.mu.Lock()
	wasFailing := o.lastErr != nil
	if o.lastErr = err; err == nil {
		s.markUsesDelivered(o, b.usesFrom, b.usesTo)
		if b.last.Seq != 0 {
			o.advanceTo(b.last)
			s.dirty = true
		}
	}
	switch {
	case o.Required && err != nil && !wasFailing:
		s.failing.Add(1)
	case o.Required && err == nil && wasFailing:
		s.failing.Add(-1)
	}
	lost := o.lost
	s.mu.Unlock()
	s.delivered.Broadcast()
	switch {
	case err != nil && !wasFailing:
		s.node.Logger().Error("audit: a sink fails, and is tried again", "sink", o.Name, "required", o.Required, "reason", err)
	case err == nil && wasFailing:
		s.node.Logger().Info("audit: a sink takes records again", "sink", o.Name, "lost", lost)
	}
}
