package soft

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// unknownOutcomeError returns the error of a change that was made but may not be durable. It is not an
// *hsm.Error, which would say that nothing changed.
func (d *Device) unknownOutcomeError(op string, cause error) error {
	return fmt.Errorf("hsm: %s: soft %s: %w: %v", op, d.serial, hsm.ErrStorage, cause)
}

// Sync returns once every earlier change is durable. Concurrent calls share one write to the disk.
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

func (d *Device) sync(ctx context.Context, op string) error {
	err := d.log.sync(ctx)
	if !errors.Is(err, errSyncFailed) {
		return err // nil or the context's
	}
	// The system may have dropped pages that it could not write. So write a new file with
	// every record that still opens.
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

// rewriteLocked replaces the file by one that holds only this state and these keys. The new
// file is durable after the next sync. Callers hold mu.
func (d *Device) rewriteLocked(s state, entries entries) error {
	return d.rewriteWithBoxLocked(d.log.box, s, entries)
}

// rewriteWithBoxLocked is rewrite with another box, which seals the log from then on.
func (d *Device) rewriteWithBoxLocked(box *secret.Box, s state, entries entries) error {
	live := make([]*entry, 0, entries.Len())
	for _, e := range entries.All {
		live = append(live, e)
	}
	locations, err := d.log.rewrite(box, 1+len(live), func(i int) ([]byte, error) {
		if i == 0 {
			return s.encode(), nil
		}
		return d.log.read(live[i-1].location)
	})
	if err != nil {
		return err
	}
	for i, e := range live {
		e.location = locations[i+1]
	}
	return nil
}

// maybeCompactLocked rewrites the file when at least half of it, and at least compactThreshold bytes, is
// garbage. A failure costs only disk space: it is tried again later. Callers hold mu.
func (d *Device) maybeCompactLocked() {
	size := d.log.size()
	if garbage := size - d.usedBytes; garbage < compactThreshold || garbage < d.usedBytes || size < d.compactRetrySize {
		return
	}
	if d.rewriteLocked(d.state, d.entries) != nil {
		d.compactRetrySize = size + compactThreshold
		return
	}
	var kept metadataArena
	for _, e := range d.entries.All {
		e.metadata = kept.add(d.metadata.at(e.metadata))
	}
	d.metadata, d.compactRetrySize = kept, 0
}
