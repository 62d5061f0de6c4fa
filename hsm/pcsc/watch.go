//go:build pkcs11

package pcsc

import (
	"context"
	"time"
)

// pollInterval is how often the watcher checks that an idle card is still in its reader.
const pollInterval = time.Second

// watcher controls the goroutine that detects the removal of an idle card.
type watcher struct {
	cancel context.CancelFunc
	done   chan struct{}
}

// startWatcher starts polling the card's reader. After a card is removed, pcscd keeps the reader reserved
// until the card's owner notices. Without polling, an idle owner would never notice, and other programs
// could not use the next card in that reader.
func (c *Card) startWatcher() {
	ctx, cancel := context.WithCancel(context.Background())
	c.watcher = &watcher{cancel, make(chan struct{})}
	go func() {
		defer close(c.watcher.done)
		ticker := time.NewTicker(pollInterval)
		defer ticker.Stop()
		for present := true; ; {
			select {
			case <-ctx.Done():
				return
			case <-ticker.C:
			}
			select {
			case c.lock <- struct{}{}: // acquires the lock
			default: // a command is in progress, and will detect a removal itself
				continue
			}
			wasPresent := present
			present = c.pollPresence()
			c.unlock()
			if wasPresent && !present && c.options.Pulled != nil {
				c.options.Pulled()
			}
		}
	}()
}

// pollPresence reports whether the card is still connected. If the card was removed, the helper process
// that owns the PC/SC connection releases the reader. The caller must hold c.lock.
func (c *Card) pollPresence() bool {
	response, err := c.call(context.Background(), "watch", c.reader, []byte{requestPresent}, c.options.Timeout)
	return err == nil && response[0] == responseOK
}

// close stops the watcher, which may be nil. It waits for a poll in progress, so that the caller can
// acquire Card.lock, but gives up after closeTimeout in case pcscd is unresponsive.
func (w *watcher) close() {
	if w == nil {
		return
	}
	w.cancel()
	timer := time.NewTimer(closeTimeout)
	defer timer.Stop()
	select {
	case <-w.done:
	case <-timer.C:
	}
}
