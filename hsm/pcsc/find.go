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

// candidate is a reader during a search.
type candidate struct {
	Reader
	events       uint32    // how often a card was put in or pulled, as pcscd counts
	exclusive    bool      // a program uses the card and does not share it
	identifiedAt time.Time // when the card gave the answer in Reader; zero: it was not asked yet
}

// connect searches for the card. If a card is in use, a helper of this Card that was just killed
// may still have it: pcscd takes a moment to notice that. Until the card answers that helper's
// last command, pcscd does not release it.
func (c *Card) connect(ctx context.Context) error {
	helperDiedAt := c.helperDiedAt // not by this search, because another card was silent
	for {
		busy, err := c.find(ctx)
		switch {
		case err == nil:
			c.timedOut = false
			return nil
		case busy && time.Since(helperDiedAt) <= releaseTimeout:
		case c.timedOut && errors.Is(err, hsm.ErrInUse):
			return fmt.Errorf("pcsc: card %s: %w: it is still busy with an exchange that was cut off, or another program uses it: %s (%v)",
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

// find connects to the card if a reader has it. It begins with the reader that is known to have
// it, and then asks the cards that look right. busy means that the card may be in a reader that
// another process uses.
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

// identify finds out which card is in a reader. It asks the card only if no earlier answer
// counts, and never if another program has exclusive access.
func (c *Card) identify(ctx context.Context, s *candidate) error {
	known := !s.identifiedAt.IsZero()
	switch {
	case s.exclusive:
		s.markInUse()
		return nil
	case known && (s.Serial == c.options.Serial || time.Since(s.identifiedAt) < identityTTL):
		return nil
	}
	err := c.queryReader(ctx, &s.Reader, serialRequest(s.Name), c.searchTimeout())
	identities.store(s)
	return err
}

// markInUse notes that a program has exclusive access to the card. If it is a program of
// keycustodian, the card's serial is known.
func (s *candidate) markInUse() {
	if s.Err != nil { // another kind of card
		return
	}
	s.Err = &Error{Op: opConnect, Reader: s.Name, Code: codeInUse}
	if serial := announcedSerial(s.Name, s.events); serial != "" {
		s.Serial = serial
		s.Err = fmt.Errorf("pcsc: connect %s: %w", s.Name, hsm.ErrInUse) // without the advice to end the program
	}
}

func (c *Card) searchTimeout() time.Duration { return min(searchTimeout, c.options.Timeout) }

// listReaders returns the readers, without asking their cards.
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
		candidates[i] = candidate{Reader: Reader{Name: p.Name, Occupied: p.Occupied, ATR: p.ATR}, events: p.Events, exclusive: p.Exclusive}
	}
	return candidates, nil
}

// serialRequest is the request for the serial of the card in a reader.
func serialRequest(reader string) []byte { return append([]byte{requestSerial}, reader...) }

// connectRequest is the request for a connection to the card in a reader, if it has this serial.
func connectRequest(reader, serial string) []byte {
	return append([]byte{requestConnect}, reader+"\x00"+serial...)
}

// queryReader sends a request about the card in a reader, and notes in r what the card is. An error of
// this card is stored in r.Err. The returned error is for failures that concern all readers.
func (c *Card) queryReader(ctx context.Context, r *Reader, request []byte, timeout time.Duration) error {
	response, err := c.call(ctx, opConnect, r.Name, request, timeout)
	switch {
	case err != nil && (ctx.Err() != nil || errors.Is(err, ErrNoService) || errors.Is(err, ErrRefused) ||
		errors.Is(err, helper.ErrNotSent) || errors.Is(err, helper.ErrClosed)):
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

// searchError returns the error for a card that was not found. Only a card that is known to be in a
// reader is in use, or silent. For busy see find.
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
		return false, fmt.Errorf("pcsc: card %s was not found: %w: put it into a reader (%s)", serial, hsm.ErrGone, details)
	}
	summary := "1 reader could not be asked because another process uses it"
	if n := len(busyReaders); n > 1 {
		summary = fmt.Sprintf("%d readers could not be asked because another process uses them", n)
	}
	return true, fmt.Errorf("pcsc: card %s was not found: %w; %s: %s: put it into a reader, or end the process that has it (%s)",
		serial, hsm.ErrGone, summary, strings.Join(busyReaders, ", "), details)
}

// hasSerial reports whether the card, which could not be asked, is known to have this serial. The
// reader of a USB token may have the token's serial in its name.
func (s candidate) hasSerial(serial string) bool {
	return s.Serial == serial || s.Serial == "" && strings.Contains(s.Name, serial)
}
