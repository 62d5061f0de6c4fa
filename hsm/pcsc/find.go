//go:build pkcs11

package pcsc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/internal/helper"
)

// A card can be in any reader, and its serial can be read only by querying it. A search therefore lists the
// readers of pcscd, the PC/SC daemon, and queries their cards in turn. The results are cached in identities.
// All queries go through the Card's helper, a child process that is killed if a call times out.

// candidate is a reader that a search examines, with what is known about its card.
type candidate struct {
	Reader
	events       uint32    // pcscd's count of card insertions and removals
	exclusive    bool      // a program has exclusive access to the card
	identifiedAt time.Time // when the identity in Reader was cached; zero if it was not
}

// connect searches for the card and connects to it.
//
// After a helper of this Card dies, the card appears to be in use until pcscd has noticed the death and
// the card has responded to the helper's last command. connect therefore retries a card in use until
// releaseTimeout after the death.
func (c *Card) connect(ctx context.Context) error {
	// Read the time first: this search may itself kill a helper, if an unrelated card times out.
	helperDiedAt := c.helperDiedAt
	for {
		maybeInUse, err := c.searchOnce(ctx)
		switch {
		case err == nil:
			c.timedOut = false
			return nil
		case maybeInUse && time.Since(helperDiedAt) <= releaseTimeout: // retry
		case c.timedOut && errors.Is(err, hsm.ErrInUse):
			// pcscd may still be waiting for the response to the command that timed out.
			return fmt.Errorf(
				"pcsc: card %s: %w: it is still busy with a command that timed out, "+
					"or another program is using it: %s (%v)",
				c.options.Serial, ErrSilent, remedyReplug, err)
		default:
			return err
		}
		timer := time.NewTimer(retryDelay)
		select {
		case <-timer.C:
		case <-ctx.Done():
			timer.Stop()
			return ctx.Err()
		}
	}
}

// searchOnce makes one pass over the readers, and connects to the card if one of them has it. It first tries
// the reader with the matching cached serial, then the likely SmartCard-HSMs, and then the rest.
// After a failure, maybeInUse reports whether the card may be in a reader that another process is using.
func (c *Card) searchOnce(ctx context.Context) (maybeInUse bool, err error) {
	candidates, err := c.listReaders(ctx)
	identities.fillAndPrune(candidates) // after an error there are no candidates, so this empties the cache
	if err != nil {
		return false, err
	}
	rank := func(reader candidate) int {
		switch {
		case reader.Serial == c.options.Serial:
			return 0
		case reader.LooksRight(): // the card's answer to reset (ATR) is that of a SmartCard-HSM
			return 1
		}
		return 2
	}
	slices.SortStableFunc(candidates, func(a, b candidate) int { return rank(a) - rank(b) })
	for i := range candidates {
		reader := &candidates[i]
		if !reader.Occupied {
			continue
		}
		if err := c.identify(ctx, reader); err != nil {
			return false, err
		}
		if reader.Serial != c.options.Serial || reader.Err != nil {
			continue
		}

		// Connecting reads the serial again and updates reader, since the card may have been swapped.
		request := connectRequest(reader.Name, reader.Serial)
		if err := c.queryReader(ctx, &reader.Reader, request, c.searchTimeout()); err != nil {
			return false, err
		}
		identities.store(reader)
		if reader.Serial == c.options.Serial && reader.Err == nil {
			c.reader = reader.Name
			return false, nil
		}
	}
	return searchError(c.options.Serial, candidates)
}

// identify determines which card is in reader. It queries the card unless a program has exclusive
// access or the cached identity is usable. A cached identity with the requested serial does not expire,
// because searchOnce verifies the serial when it connects.
func (c *Card) identify(ctx context.Context, reader *candidate) error {
	cached := !reader.identifiedAt.IsZero()
	switch {
	case reader.exclusive:
		reader.markInUse()
		return nil
	case cached && (reader.Serial == c.options.Serial || time.Since(reader.identifiedAt) < identityTTL):
		return nil
	}
	if err := c.queryReader(ctx, &reader.Reader, serialRequest(reader.Name), c.searchTimeout()); err != nil {
		return err
	}
	identities.store(reader)
	return nil
}

// markInUse records that a program has exclusive access to the card, which therefore cannot be queried.
// If that program is keycustodian, it has published the serial (see announce), and markInUse records that too.
func (r *candidate) markInUse() {
	if r.Err != nil { // the cache shows that the card is not a SmartCard-HSM
		return
	}
	r.Err = &Error{Op: opConnect, Reader: r.Name, Code: codeInUse}
	if serial := announcedSerial(r.Name, r.events); serial != "" {
		r.Serial = serial
		r.Err = fmt.Errorf("pcsc: connect %s: %w", r.Name, hsm.ErrInUse) // omits the advice to stop the other program
	}
}

func (c *Card) searchTimeout() time.Duration { return min(searchTimeout, c.options.Timeout) }

// listReaders returns the readers without querying their cards.
func (c *Card) listReaders(ctx context.Context) ([]candidate, error) {
	response, err := c.call(ctx, "list readers", "", []byte{requestList}, listTimeout)
	if err != nil {
		return nil, err
	}
	var states []readerState
	if err := json.Unmarshal(response[1:], &states); err != nil { // the first byte is the status
		return nil, fmt.Errorf("pcsc: list readers: %w", err)
	}
	candidates := make([]candidate, len(states))
	for i, state := range states {
		candidates[i] = candidate{Reader: Reader{Name: state.Name, Occupied: state.Occupied, ATR: state.ATR},
			events: state.Events, exclusive: state.Exclusive}
	}
	return candidates, nil
}

// serialRequest encodes a request for the serial of the card in reader.
func serialRequest(reader string) []byte { return append([]byte{requestSerial}, reader...) }

// connectRequest encodes a request to connect to the card in reader if it has the given serial.
func connectRequest(reader, serial string) []byte {
	return append([]byte{requestConnect}, reader+"\x00"+serial...)
}

// queryReader sends a serial or connect request, and records the card's identity in r. A failure that affects
// only this reader is stored in r.Err. A failure that affects all readers is returned.
func (c *Card) queryReader(ctx context.Context, r *Reader, request []byte, timeout time.Duration) error {
	response, err := c.call(ctx, opConnect, r.Name, request, timeout)
	switch {
	case err != nil && (ctx.Err() != nil || affectsAllReaders(err)):
		return err
	case err != nil:
		r.Err = err
		return nil
	}
	var state readerState
	if err := json.Unmarshal(response[1:], &state); err != nil {
		return fmt.Errorf("pcsc: connect %s: %w", r.Name, err)
	}
	r.ATR, r.Serial, r.Err = state.ATR, state.Serial, nil
	r.SmartCardHSM = state.Foreign == "" // Foreign is the reason why a card was not recognised
	if !r.SmartCardHSM {
		r.Err = fmt.Errorf("pcsc: connect %s: %w: %s", r.Name, hsm.ErrUnsupported, state.Foreign)
	}
	return nil
}

// affectsAllReaders reports whether err means that pcscd or the helper is unavailable to this process.
func affectsAllReaders(err error) bool {
	return errors.Is(err, ErrNoService) || errors.Is(err, ErrRefused) ||
		errors.Is(err, helper.ErrNotSent) || errors.Is(err, helper.ErrClosed)
}

// searchError returns the results of searchOnce for an unsuccessful search. If the card is known to be in a
// reader that is in use or timed out (ErrSilent), the error wraps that reader's error. Otherwise it wraps
// hsm.ErrGone and describes all readers.
func searchError(serial string, candidates []candidate) (maybeInUse bool, err error) {
	var otherCards, busyReaders []string
	empty := 0
	for _, reader := range candidates {
		inUse := errors.Is(reader.Err, hsm.ErrInUse)
		switch {
		case !reader.Occupied:
			empty++
		case (inUse || errors.Is(reader.Err, ErrSilent)) && reader.hasSerial(serial):
			return inUse, fmt.Errorf("pcsc: card %s: %w", serial, reader.Err)
		case reader.Serial != "" && reader.Serial != serial:
			otherCards = append(otherCards, reader.Name+": "+reader.Serial)
		case errors.Is(reader.Err, hsm.ErrUnsupported):
			otherCards = append(otherCards, reader.Name+": not a SmartCard-HSM")
		case inUse:
			busyReaders = append(busyReaders, reader.Name)
		default:
			otherCards = append(otherCards, reader.Name+": "+reader.Err.Error())
		}
	}
	details := strings.Join(append(otherCards, fmt.Sprintf("empty readers: %d", empty)), "; ")
	if len(busyReaders) == 0 {
		return false, fmt.Errorf("pcsc: card %s was not found: %w: insert the card into a reader (%s)",
			serial, hsm.ErrGone, details)
	}
	summary := "1 reader could not be checked because another process is using it"
	if n := len(busyReaders); n > 1 {
		summary = fmt.Sprintf("%d readers could not be checked because another process is using them", n)
	}
	return true, fmt.Errorf(
		"pcsc: card %s was not found: %w; %s: %s: insert the card into a reader, "+
			"or stop the process that is using it (%s)",
		serial, hsm.ErrGone, summary, strings.Join(busyReaders, ", "), details)
}

// hasSerial reports whether a card that could not be queried is known to have the given serial. It falls
// back to the reader's name, which for a USB token may contain the serial.
func (r candidate) hasSerial(serial string) bool {
	return r.Serial == serial || (r.Serial == "" && strings.Contains(r.Name, serial))
}
