package envelope

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// A store that is restored from a backup loses the data keys that were made since. While a
// sealer still has such a data key, it can put the row back. Later nobody can, and what was
// sealed under it is lost. So a sealer looks for the rows of the data keys that it made: before
// it seals under one, after that, and before it wipes one.
const (
	// lookEvery is how old the last look may be when a value is sealed.
	lookEvery = time.Second
	// lookAfter is how long after a value was sealed the next look begins. The values of that
	// time share one look.
	lookAfter = lookEvery / 2
	// lookPause is the longest pause between looks while they fail.
	lookPause = time.Minute
	// lookTime is how long the store may take for one row.
	lookTime = 5 * time.Second
	// closeTime is how long Close waits for the last looks.
	closeTime = 5 * time.Second
)

// row is what a sealer knows of the row of a data key that it made.
type row struct {
	version uint32    // of the custodian's key under which it is wrapped
	read    bool      // Get has returned it
	looked  time.Time // when the last look began that succeeded; zero until the data key is stored
}

// looking is a look that is under way.
type looking struct {
	done chan struct{} // closed when err is set
	err  error
}

// isDue reports whether the store has to be looked at before a value is sealed under a data
// key that it had.
func (d *dataKey) isDue(now time.Time) bool {
	return !d.row.looked.IsZero() && elapsed(d.row.looked, now) > lookEvery
}

// begin stores a new data key, and then lets all callers that wait for it seal. Without its key
// a value would be lost.
func (s *Sealer) begin(ctx context.Context, d *dataKey) {
	go s.cache.fill(ctx, d, func(ctx context.Context) (*secret.Bytes, error) {
		version, err := s.put(ctx, d)
		if err != nil {
			return nil, err
		}
		s.cache.setRow(d, row{version: version})
		return d.key, s.keep(ctx, d) // learns whether this store can be read
	})
}

// put wraps a data key under the newest version of the custodian's key and stores it.
func (s *Sealer) put(ctx context.Context, d *dataKey) (version uint32, err error) {
	wrapped, err := s.wrap(ctx, d.key)
	if err != nil {
		return 0, err
	}
	if err := s.store.Put(ctx, d.id, wrapped); err != nil {
		return 0, fmt.Errorf("envelope: store a data key: %w", err)
	}
	return KeyVersion(wrapped)
}

// storedVersion returns the version of the custodian's key under which the store has a data
// key.
func (s *Sealer) storedVersion(ctx context.Context, id [16]byte) (uint32, error) {
	ctx, cancel := context.WithTimeout(ctx, lookTime)
	defer cancel()
	wrapped, err := s.store.Get(ctx, id)
	if err != nil {
		return 0, err
	}
	return KeyVersion(wrapped)
}

// keep looks for the row of a data key, and puts it back where it is missing or cannot be read.
// A row under an older version than before comes from a backup, and that version may be
// destroyed: it is replaced.
func (s *Sealer) keep(ctx context.Context, d *dataKey) error {
	began := s.cache.now()
	version, err := s.storedVersion(ctx, d.id)
	known := s.cache.rowOf(d)
	switch {
	case err == nil && version >= known.version:
		known.version, known.read = version, true
	case err != nil && !known.read && !errors.Is(err, ErrNoDataKey):
		// The store did not even return what it was just given. A program that only seals may
		// have no right to read it, so this error does not mean that the row is missing.
	default:
		if known.version, err = s.put(ctx, d); err != nil {
			return err
		}
	}
	known.looked = began
	s.cache.setRow(d, known)
	return nil
}

// look calls keep. Callers share a look that is under way, and their contexts do not cancel it.
func (s *Sealer) look(ctx context.Context, d *dataKey) error {
	s.cache.mu.Lock()
	l := d.look
	if l == nil {
		l = &looking{done: make(chan struct{})}
		d.look = l
		d.users++
		go func() {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), keyTimeout)
			defer cancel()
			l.err = s.keep(ctx, d)
			s.cache.mu.Lock()
			d.look = nil
			s.cache.mu.Unlock()
			s.cache.release(d)
			close(l.done)
		}()
	}
	s.cache.mu.Unlock()
	select {
	case <-l.done:
		return l.err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// lookIfDue looks before the end of a stream, as newest does before a value. A closed sealer
// calls neither the store nor the custodian.
func (s *Sealer) lookIfDue(d *dataKey) error {
	s.cache.mu.Lock()
	due := !s.cache.closed && d.isDue(s.cache.now())
	s.cache.mu.Unlock()
	if !due {
		return nil
	}
	return s.look(context.Background(), d)
}

// Restored tells the sealer that the data of its [Store] was replaced, for example from a
// backup. It stores all data keys again that this sealer made and still has, wrapped under the
// newest version of the custodian's key. Call it after the restore, and before the program
// answers writes again: then no value can be lost. Without the call a second can be, as the
// package comment says. Call it also after the custodians alone were restored.
//
// After an error call it again. Until then new values are sealed under new data keys, but those
// that were sealed since the restore may be lost if the program ends. Where Put waits for a
// log that is being restored, as in the Restore of a Raft state machine, call it after that.
func (s *Sealer) Restored(ctx context.Context) error {
	var errs []error
	for _, d := range s.cache.holdMade() {
		if _, err := s.cache.await(ctx, d); err != nil {
			if ctx.Err() != nil {
				errs = append(errs, err)
			}
			continue // nothing was sealed under it
		}
		began := s.cache.now()
		version, err := s.put(ctx, d)
		if err != nil { // there may be stores that refuse a row that they have
			if has, missing := s.storedVersion(ctx, d.id); missing == nil {
				version, err = has, nil
			}
		}
		if err != nil {
			errs = append(errs, err)
			s.cache.replace(d)
			continue
		}
		s.cache.setRow(d, row{version: version, read: s.cache.rowOf(d).read, looked: began})
		s.cache.release(d)
	}
	return errors.Join(errs...)
}

// Close looks for the rows of this sealer's data keys for the last time, for at most five
// seconds, and wipes all data keys. Those in use are wiped after their last use. Readers and
// writers that were made before still work. Close the store and the custodian after it.
func (s *Sealer) Close() {
	ctx, cancel := context.WithTimeout(context.Background(), closeTime)
	defer cancel()
	var all sync.WaitGroup
	for _, d := range s.cache.close() {
		all.Go(func() {
			s.look(ctx, d)
			s.cache.release(d)
		})
	}
	all.Wait()
}

// watch looks for the row of a data key after a pause, and again until that succeeds. So long
// the data key is not wiped.
func (c *cache) watch(d *dataKey, pause time.Duration) {
	if d.watch != nil || d.row.looked.IsZero() || c.closed {
		return
	}
	d.users++
	d.watch = time.AfterFunc(pause, func() {
		c.mu.Lock()
		d.watch = nil
		c.mu.Unlock()
		err := c.look(context.Background(), d)
		c.mu.Lock()
		defer c.mu.Unlock()
		if err != nil {
			c.watch(d, min(lookAfter+2*pause, lookPause))
		}
		d.users--
		c.wipe(d)
	})
}

// sealed releases a data key under which a value was sealed.
func (c *cache) sealed(d *dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.watch(d, lookAfter)
	d.users--
	c.wipe(d)
}

// replace releases a data key that the store may lack. New values get another one.
func (c *cache) replace(d *dataKey) {
	c.mu.Lock()
	if c.sealing == d {
		c.sealing = nil
	}
	c.mu.Unlock()
	c.sealed(d)
}

func (c *cache) rowOf(d *dataKey) row {
	c.mu.Lock()
	defer c.mu.Unlock()
	return d.row
}

func (c *cache) setRow(d *dataKey, r row) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d.row = r
}

// holdMade returns the data keys that this sealer made, for the caller to release.
func (c *cache) holdMade() (made []*dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for d := range c.made {
		d.users++
		made = append(made, d)
	}
	return made
}

// close empties the cache. It returns the data keys for a last look, for the caller to release.
func (c *cache) close() (last []*dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil
	}
	c.closed = true
	for d := range c.made {
		if d.row.looked.IsZero() {
			continue
		}
		d.users++
		last = append(last, d)
		if d.watch != nil && d.watch.Stop() {
			d.watch = nil
			d.users--
		}
	}
	for _, d := range c.held {
		c.drop(d)
	}
	return last
}
