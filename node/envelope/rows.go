package envelope

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// This file protects data keys against a restore of the store. The store has one row for each data
// key: its ID and the wrapped key. If the store is restored from a backup, it loses the rows that were
// written since, and the values that were sealed under those keys can no longer be opened. Only the
// sealer that generated a data key writes its row again, and only while it has the key in memory.
//
// A sealer therefore checks the rows of the data keys that it generated. A check reads the row, and writes
// it again if it is missing. It runs:
//   - immediately after a new data key is stored;
//   - before a value is sealed, if the last check is older than checkInterval;
//   - checkDelay after a value was sealed; an open sealer retains the data key until that check succeeds;
//   - when the data key is evicted;
//   - when the sealer is closed.
//
// Data keys are reference-counted (dataKey.refs), and an evicted key is wiped when its last reference is
// released. Every scheduled or running check holds a reference, because it may have to wrap the key again.
const (
	// checkInterval is how old the last successful check may be when a value is sealed.
	checkInterval = time.Second
	// checkDelay is the time from sealing a value to the next check. All values that are sealed
	// in this time share that check.
	checkDelay = checkInterval / 2
	// maxCheckDelay is the maximum delay before a failed check is retried.
	maxCheckDelay = time.Minute
	// storeTimeout is how long the store may take to return one row.
	storeTimeout = 5 * time.Second
	// closeTimeout is how long Close waits for the last checks.
	closeTimeout = 5 * time.Second
)

// rowState is what a sealer knows about the stored row of a data key that it generated.
type rowState struct {
	version   uint32    // the version of the custodian's key that wraps the stored data key
	readable  bool      // Store.Get has returned the row at least once, so this program may read the store
	checkedAt time.Time // the start of the last successful check; zero until the data key is stored
}

// pendingCheck is a running check. Concurrent callers wait for its result.
type pendingCheck struct {
	done chan struct{} // closed when err is set
	err  error
}

// isStored reports whether this sealer has written the row of d and completed the first check.
func (d *dataKey) isStored() bool { return !d.row.checkedAt.IsZero() }

// isCheckDue reports whether the row must be checked before another value is sealed under d. It is false
// for a data key that is not stored yet.
func (d *dataKey) isCheckDue(now time.Time) bool {
	return d.isStored() && elapsed(d.row.checkedAt, now) > checkInterval
}

// storeInBackground starts to wrap and store a new data key. Callers must wait for the result with
// [cache.await] before they seal under d, because a value is lost if its data key is not stored.
func (s *Sealer) storeInBackground(ctx context.Context, d *dataKey) {
	go s.cache.load(ctx, d, func(ctx context.Context) (*secret.Bytes, error) {
		version, err := s.writeRow(ctx, d)
		if err != nil {
			return nil, err
		}
		s.cache.setRow(d, rowState{version: version})
		return d.key, s.ensureStored(ctx, d) // the first check also finds out whether the store can be read
	})
}

// writeRow wraps a data key under the newest version of the custodian's key, and writes its row. It returns
// that version.
func (s *Sealer) writeRow(ctx context.Context, d *dataKey) (version uint32, err error) {
	wrapped, err := s.wrap(ctx, d.key)
	if err != nil {
		return 0, err
	}
	if err := s.store.Put(ctx, d.id, wrapped); err != nil {
		return 0, fmt.Errorf("envelope: cannot store a data key: %w", err)
	}
	return KeyVersion(wrapped)
}

// storedVersion reads the row of a data key, and returns the version of the custodian's key that wraps it.
func (s *Sealer) storedVersion(ctx context.Context, id [16]byte) (uint32, error) {
	ctx, cancel := context.WithTimeout(ctx, storeTimeout)
	defer cancel()
	wrapped, err := s.store.Get(ctx, id)
	if err != nil {
		return 0, err
	}
	return KeyVersion(wrapped)
}

// ensureStored checks the row of a data key, and writes it again if it is missing or has become unreadable.
// It also replaces a row that is wrapped under an older version of the custodian's key than at the last
// check: such a row comes from a backup, and the older version may have been destroyed since.
func (s *Sealer) ensureStored(ctx context.Context, d *dataKey) error {
	began := s.cache.now()
	version, err := s.storedVersion(ctx, d.id)
	known := s.cache.rowOf(d)
	switch {
	case err == nil && version >= known.version:
		known.version, known.readable = version, true
	case err != nil && !known.readable && !errors.Is(err, ErrNoDataKey):
		// No read of this row has ever succeeded, not even right after it was written. A program that
		// only seals may not be permitted to read the store, so the error does not mean that the row is missing.
	default:
		if known.version, err = s.writeRow(ctx, d); err != nil {
			return err
		}
	}
	known.checkedAt = began
	s.cache.setRow(d, known)
	return nil
}

// checkRow runs ensureStored, or waits for the run that another caller has started. Cancelling ctx stops
// only the wait, and the check continues for the other callers.
func (s *Sealer) checkRow(ctx context.Context, d *dataKey) error {
	s.cache.mu.Lock()
	pending := d.check
	if pending == nil {
		pending = &pendingCheck{done: make(chan struct{})}
		d.check = pending
		d.refs++
		go s.runCheck(ctx, d, pending)
	}
	s.cache.mu.Unlock()
	select {
	case <-pending.done:
		return pending.err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// runCheck runs ensureStored, releases the check's reference to d, and publishes the result in pending.
func (s *Sealer) runCheck(ctx context.Context, d *dataKey, pending *pendingCheck) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), keyTimeout)
	defer cancel()
	pending.err = s.ensureStored(ctx, d)
	s.cache.mu.Lock()
	d.check = nil
	s.cache.mu.Unlock()
	s.cache.release(d)
	close(pending.done)
}

// checkIfDue checks the row if the last check is too old. A stream writer calls it before writing the final
// segment, just as acquireSealingKey checks before a value is sealed. It does nothing in a closed sealer,
// which must call neither the store nor the custodian.
func (s *Sealer) checkIfDue(d *dataKey) error {
	s.cache.mu.Lock()
	due := !s.cache.closed && d.isCheckDue(s.cache.now())
	s.cache.mu.Unlock()
	if !due {
		return nil
	}
	return s.checkRow(context.Background(), d)
}

// Restored notifies the sealer that the contents of its [Store] were replaced, for example from a backup.
// The sealer writes back all data keys that it generated and still has in memory, wrapped under the newest
// version of the custodian's key.
//
// Call Restored after the restore and before the program accepts writes again. Otherwise, values that are
// sealed within the first second after the restore can be lost, as the package comment explains. Call it
// even if only the custodians were restored. If the store's Put blocks while a log is being restored, as it
// can in the Restore method of a Raft state machine, call Restored after that restore has finished.
//
// If Restored returns an error, retry it. A data key that could not be written seals no further values, but
// the values that were sealed since the restore may be lost if the program exits before a retry succeeds.
func (s *Sealer) Restored(ctx context.Context) error {
	var errs []error
	for _, d := range s.cache.acquireGenerated() {
		if _, err := s.cache.await(ctx, d); err != nil {
			// await has released d. If ctx is not done, the first attempt to store d failed. Nothing was then
			// sealed under d, so there is no loss to report.
			if ctx.Err() != nil {
				errs = append(errs, err)
			}
			continue
		}
		began := s.cache.now()
		version, err := s.writeOrFindRow(ctx, d)
		if err != nil {
			errs = append(errs, err)
			s.cache.releaseAndStopSealing(d)
			continue
		}
		s.cache.setRow(d, rowState{version: version, readable: s.cache.rowOf(d).readable, checkedAt: began})
		s.cache.release(d)
	}
	return errors.Join(errs...)
}

// writeOrFindRow is like writeRow, but tolerates a failed write if the row exists, because some stores refuse
// to overwrite a row.
func (s *Sealer) writeOrFindRow(ctx context.Context, d *dataKey) (version uint32, err error) {
	version, writeErr := s.writeRow(ctx, d)
	if writeErr == nil {
		return version, nil
	}
	version, readErr := s.storedVersion(ctx, d.id)
	if readErr != nil {
		return 0, writeErr
	}
	return version, nil
}

// Close wipes all data keys, after spending at most five seconds on a final check that the store has those
// that this sealer generated. A data key that is in use is wiped when its last operation finishes. Existing
// readers and writers continue to work. Close the sealer before closing its store and custodian.
func (s *Sealer) Close() {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for _, d := range s.cache.close() {
		wg.Go(func() {
			s.checkRow(ctx, d) // best effort: Close returns no error
			s.cache.release(d)
		})
	}
	wg.Wait()
}

// scheduleCheckLocked schedules a check of d's row after delay, and retries with exponential backoff until
// the check succeeds. It holds a reference in the meantime, so that the key is not wiped. It does nothing
// if a check is already scheduled, this sealer has not stored d, or the cache is closed. The caller must
// hold c.mu.
func (c *cache) scheduleCheckLocked(d *dataKey, delay time.Duration) {
	if d.checkTimer != nil || !d.isStored() || c.closed {
		return
	}
	d.refs++
	d.checkTimer = time.AfterFunc(delay, func() {
		c.mu.Lock()
		d.checkTimer = nil
		c.mu.Unlock()
		err := c.checkRow(context.Background(), d)
		c.mu.Lock()
		defer c.mu.Unlock()
		if err != nil {
			c.scheduleCheckLocked(d, min(checkDelay+2*delay, maxCheckDelay))
		}
		d.refs--
		c.wipeIfUnusedLocked(d)
	})
}

// releaseAfterSeal releases a data key after a value was sealed under it, and schedules the next check.
func (c *cache) releaseAfterSeal(d *dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.scheduleCheckLocked(d, checkDelay)
	d.refs--
	c.wipeIfUnusedLocked(d)
}

// releaseAndStopSealing releases a data key whose row could not be written. New values get a new data key.
func (c *cache) releaseAndStopSealing(d *dataKey) {
	c.mu.Lock()
	if c.sealing == d {
		c.sealing = nil
	}
	c.mu.Unlock()
	c.releaseAfterSeal(d) // schedules a check, since earlier values still depend on the row
}

func (c *cache) rowOf(d *dataKey) rowState {
	c.mu.Lock()
	defer c.mu.Unlock()
	return d.row
}

func (c *cache) setRow(d *dataKey, r rowState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d.row = r
}

// acquireGenerated acquires the data keys that this sealer generated and has not wiped. The caller must
// release each.
func (c *cache) acquireGenerated() (keys []*dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for d := range c.generated {
		d.refs++
		keys = append(keys, d)
	}
	return keys
}

// close empties the cache and cancels the scheduled checks. It returns the stored data keys that this
// sealer generated, for a final check. The caller must release each.
func (c *cache) close() (toCheck []*dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil
	}
	c.closed = true
	for d := range c.generated {
		if !d.isStored() {
			continue
		}
		d.refs++
		toCheck = append(toCheck, d)
		if d.checkTimer != nil && d.checkTimer.Stop() {
			d.checkTimer = nil
			d.refs-- // the cancelled check held a reference
		}
	}
	for _, d := range c.byID {
		c.evictLocked(d)
	}
	return toCheck
}
