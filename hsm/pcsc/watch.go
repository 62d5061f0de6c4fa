//go:build pkcs11

package pcsc

import (
	"context"
	"time"
)

// pollInterval is the interval between two looks at the reader of an idle card.
const pollInterval = time.Second

// watcher looks after an idle card, until it is stopped.
type watcher struct {
	cancel context.CancelFunc
	done   chan struct{}
}

// startWatcher begins to look after the card. pcscd keeps the reader of a card that was pulled until the
// card's program notices it. Without commands it would not notice it, and other programs could not
// use the next card there.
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
			case c.lock <- struct{}{}:
			default: // the exchange finds out
				continue
			}
			wasPresent := present
			present = c.pollPresence()
			<-c.lock
			if wasPresent && !present && c.options.Pulled != nil {
				c.options.Pulled()
			}
		}
	}()
}

// pollPresence reports whether the card is still connected, and releases one that was pulled. Its
// caller must hold the turn.
func (c *Card) pollPresence() bool {
	response, err := c.call(context.Background(), "watch", c.reader, []byte{requestPresent}, c.options.Timeout)
	return err == nil && response[0] == responseOK
}

// close stops looking after the card. It waits for a look that has begun, so that the caller gets the
// turn, but not for pcscd if that does not answer.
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
