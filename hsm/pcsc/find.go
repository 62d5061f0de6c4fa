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
	"github.com/keycustodian/keycustodian/hsm/helper"
)

// candidate is a reader that a search examines, with what is known about its card.
type candidate struct {
	Reader
	events       uint32    // pcscd's count of card insertions and removals
	exclusive    bool      // a program has exclusive access to the card
	identifiedAt time.Time // when the identity in Reader was cached; zero if it was not
}

// connect searches for the card and connects to it. A card that appears to be in use may still be reserved
// for a helper of this Card that has just died, so connect retries until releaseTimeout after that death.
// pcscd needs a moment to notice it, and does not release the card until the card has responded to the
// helper's last command.
func (c *Card) connect(ctx context.Context) error {
	// Read the time first: this search may itself kill a helper, if an unrelated card times out.
	helperDiedAt := c.helperDiedAt
	for {
		busy, err := c.find(ctx)
		switch {
		case err == nil:
			c.timedOut = false
			return nil
		case busy && time.Since(helperDiedAt) <= releaseTimeout: // retry
		case c.timedOut && errors.Is(err, hsm.ErrInUse):
			return fmt.Errorf(
				"pcsc: card %s: %w: it is still busy with an exchange that was cut off, or another program uses it: %s (%v)",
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

// find makes one pass over the readers, and connects to the card if one of them has it. It first tries the
// reader with the matching cached serial, then cards with the ATR of a SmartCard-HSM, and then the rest.
// After a failure, busy reports whether the card may be in a reader that another process is using.
func (c *Card) find(ctx context.Context) (busy bool, err error) {
	candidates, err := c.listReaders(ctx)
	identities.fillAndPrune(candidates)
	if err != nil {
		return false, err
	}
	rank := func(s candidate) int {
		switch {
		case s.Serial == c.options.Serial:
			return 0
		case s.LooksRight():
			return 1
		}
		return 2
	}
	slices.SortStableFunc(candidates, func(a, b candidate) int { return rank(a) - rank(b) })
	for i := range candidates {
		s := &candidates[i]
		if !s.Occupied {
			continue
		}
		if err := c.identify(ctx, s); err != nil {
			return false, err
		}
		if s.Serial != c.options.Serial || s.Err != nil {
			continue
		}

		// Connecting reads the serial again and updates s, since the card may have been swapped.
		if err := c.queryReader(ctx, &s.Reader, connectRequest(s.Name, s.Serial), c.searchTimeout()); err != nil {
			return false, err
		}
		identities.store(s)
		if s.Serial == c.options.Serial && s.Err == nil {
			c.reader = s.Name
			return false, nil
		}
	}
	return searchError(c.options.Serial, candidates)
}

// identify determines which card is in the reader s. It queries the card unless a program has exclusive
// access or the cached identity is usable. A cached identity with the wanted serial does not expire,
// because find verifies it when it connects.
func (c *Card) identify(ctx context.Context, s *candidate) error {
	known := !s.identifiedAt.IsZero()
	switch {
	case s.exclusive:
		s.markInUse()
		return nil
	case known && (s.Serial == c.options.Serial || time.Since(s.identifiedAt) < identityTTL):
		return nil
	}
	if err := c.queryReader(ctx, &s.Reader, serialRequest(s.Name), c.searchTimeout()); err != nil {
		return err
	}
	identities.store(s)
	return nil
}

// markInUse records that a program has exclusive access to the card. It also sets the serial if a
// keycustodian process has announced it.
func (s *candidate) markInUse() {
	if s.Err != nil { // the cache shows that the card is not a SmartCard-HSM
		return
	}
	s.Err = &Error{Op: opConnect, Reader: s.Name, Code: codeInUse}
	if serial := announcedSerial(s.Name, s.events); serial != "" {
		s.Serial = serial
		s.Err = fmt.Errorf("pcsc: connect %s: %w", s.Name, hsm.ErrInUse) // omits the advice to stop the other program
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
	if err := json.Unmarshal(response[1:], &states); err != nil {
		return nil, fmt.Errorf("pcsc: list readers: %w", err)
	}
	candidates := make([]candidate, len(states))
	for i, p := range states {
		candidates[i] = candidate{Reader: Reader{Name: p.Name, Occupied: p.Occupied, ATR: p.ATR},
			events: p.Events, exclusive: p.Exclusive}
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
	r.ATR, r.Serial, r.SmartCardHSM, r.Err = state.ATR, state.Serial, state.Foreign == "", nil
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

// searchError returns the results of find for an unsuccessful search. The error reports the card as in use or
// timed out only if it is known to be in such a reader. Otherwise it wraps hsm.ErrGone and describes the readers.
func searchError(serial string, candidates []candidate) (busy bool, err error) {
	var otherCards, busyReaders []string
	empty := 0
	for _, s := range candidates {
		inUse := errors.Is(s.Err, hsm.ErrInUse)
		switch {
		case !s.Occupied:
			empty++
		case (inUse || errors.Is(s.Err, ErrSilent)) && s.hasSerial(serial):
			return inUse, fmt.Errorf("pcsc: card %s: %w", serial, s.Err)
		case s.Serial != "" && s.Serial != serial:
			otherCards = append(otherCards, s.Name+": "+s.Serial)
		case errors.Is(s.Err, hsm.ErrUnsupported):
			otherCards = append(otherCards, s.Name+": another kind of card")
		case inUse:
			busyReaders = append(busyReaders, s.Name)
		default:
			otherCards = append(otherCards, s.Name+": "+s.Err.Error())
		}
	}
	details := strings.Join(append(otherCards, fmt.Sprintf("empty: %d", empty)), "; ")
	if len(busyReaders) == 0 {
		return false, fmt.Errorf("pcsc: card %s was not found: %w: put it into a reader (%s)",
			serial, hsm.ErrGone, details)
	}
	summary := "1 reader could not be asked because another process uses it"
	if n := len(busyReaders); n > 1 {
		summary = fmt.Sprintf("%d readers could not be asked because another process uses them", n)
	}
	return true, fmt.Errorf(
		"pcsc: card %s was not found: %w; %s: %s: put it into a reader, or end the process that has it (%s)",
		serial, hsm.ErrGone, summary, strings.Join(busyReaders, ", "), details)
}

// hasSerial reports whether a card that could not be queried is known to have the given serial. It falls
// back to the reader's name, which for a USB token may contain the serial.
func (s candidate) hasSerial(serial string) bool {
	return s.Serial == serial || (s.Serial == "" && strings.Contains(s.Name, serial))
}
