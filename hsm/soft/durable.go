package soft

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// The device's file is an append-only log of records. An appended record is visible at once, but survives
// a power cut only after a sync. A rewrite copies the live records (the current state and the keys that
// were not deleted) to a new file, which both reclaims space and recovers from a failed sync.

// unknownOutcomeError returns the error for a change that was applied but may not be durable. It is
// deliberately not an [*hsm.Error], which would mean that the operation did not take effect.
func (d *Device) unknownOutcomeError(op string, cause error) error {
	return fmt.Errorf("hsm: %s: soft %s: %w: %v", op, d.serial, hsm.ErrStorage, cause)
}

// Sync blocks until all previous changes are durable. Concurrent calls can share one fsync.
func (d *Device) Sync(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	d.mu.RLock()
	closed := d.closed
	d.mu.RUnlock()
	if closed {
		return d.opError("sync", hsm.ErrGone, "")
	}
	return d.sync(ctx, "sync")
}

// sync syncs the log. If that fails, it rewrites the file and retries once. The caller must not hold d.mu.
func (d *Device) sync(ctx context.Context, op string) error {
	err := d.log.sync(ctx)
	if !errors.Is(err, errSyncFailed) {
		return err // nil or ctx.Err()
	}

	// The kernel may have dropped the pages that it could not write, so repeating the fsync would prove
	// nothing. Write a new file instead, unless a concurrent call has already done so.
	d.mu.Lock()
	if d.closed {
		d.mu.Unlock()
		return d.opError(op, hsm.ErrGone, "")
	}
	if d.log.needsRewrite() {
		if err := d.rewriteLocked(d.state, d.entries); err != nil {
			d.mu.Unlock()
			return d.unknownOutcomeError(op, err)
		}
	}
	d.mu.Unlock()
	if err = d.log.sync(ctx); errors.Is(err, errSyncFailed) {
		return d.unknownOutcomeError(op, err)
	}
	return err
}

// appendLocked appends a record to the file. Keys remain usable meanwhile, because the disk may stall.
func (d *Device) appendLocked(record []byte) (at location, err error) {
	d.mu.admitReadersDuring(func() { at, err = d.log.append(record) })
	return at, err
}

// rewriteLocked replaces the file with one that contains only the state s and the keys in entries, and
// updates the locations in entries. It fails if the record of one of those keys cannot be read. The
// replacement is durable after the next sync.
func (d *Device) rewriteLocked(s state, entries entries) error {
	return d.rewriteWithBoxLocked(d.log.box, s, entries)
}

// rewriteWithBoxLocked is like rewriteLocked, but seals the new file and all later records with box.
func (d *Device) rewriteWithBoxLocked(box *secret.Box, s state, entries entries) error {
	live := make([]*entry, 0, entries.Len())
	for _, e := range entries.All {
		live = append(live, e)
	}
	// Record 0 is the state, so the key live[i] becomes record i+1.
	recordAt := func(i int) ([]byte, error) {
		if i == 0 {
			return s.encode(), nil
		}
		return d.log.read(live[i-1].location)
	}
	var locations []location
	var err error
	d.mu.admitReadersDuring(func() {
		d.rewriteMu.Lock()
		locations, err = d.log.rewrite(box, 1+len(live), recordAt)
	})
	defer d.rewriteMu.Unlock() // only once the locations are right again
	if err != nil {
		return err
	}
	for i, e := range live {
		e.location = locations[i+1]
	}
	return nil
}

// maybeCompactLocked rewrites the file if at least half of it, and at least compactThreshold bytes, is
// garbage (records that are no longer live). A failure only wastes space, so it is not reported. The
// compaction is retried once the file has grown by another compactThreshold bytes.
func (d *Device) maybeCompactLocked() {
	size := d.log.size()
	// d.usedBytes is the size of the live keys' records. d.compactRetrySize is 0 unless a compaction has failed.
	if garbage := size - d.usedBytes; garbage < compactThreshold || garbage < d.usedBytes || size < d.compactRetrySize {
		return
	}
	if err := d.rewriteLocked(d.state, d.entries); err != nil {
		d.compactRetrySize = size + compactThreshold
		return
	}

	// Also free the memory that holds the labels, tags and public keys of deleted keys. The arena is
	// append-only, so copy the metadata of the live keys to a new one. e.metadata is a position in the arena.
	var compacted metadataArena
	for _, e := range d.entries.All {
		e.metadata = compacted.add(d.metadata.at(e.metadata))
	}
	d.metadata, d.compactRetrySize = compacted, 0
}
