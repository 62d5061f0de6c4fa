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

// spot is a reader during a search.
type spot struct {
	Reader
	events    uint32    // how often a card was put in or pulled, as pcscd counts
	exclusive bool      // a program uses the card and does not share it
	asked     time.Time // when the card gave the answer in Reader; zero: it was not asked yet
}

// connect searches for the card. If a card is in use, a helper of this Card that was just killed
// may still have it: pcscd takes a moment to notice that. Until the card answers that helper's
// last command, pcscd does not release it.
func (c *Card) connect(ctx context.Context) error {
	killed := c.killed // not by this search, because another card was silent
	for {
		busy, err := c.find(ctx)
		switch {
		case err == nil:
			c.silent = false
			return nil
		case busy && time.Since(killed) <= releaseTime:
		case c.silent && errors.Is(err, hsm.ErrInUse):
			return fmt.Errorf("pcsc: card %s: %w: it is still busy with an exchange that was cut off, or another program uses it: %s (%v)",
				c.options.Serial, ErrSilent, replug, err)
		default:
			return err
		}
		timer := time.NewTimer(releasePause)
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
	spots, err := c.list(ctx)
	answers.recall(spots)
	if err != nil {
		return false, err
	}
	rank := func(s spot) int {
		switch {
		case s.Serial == c.options.Serial:
			return 0
		case s.LooksRight():
			return 1
		}
		return 2
	}
	slices.SortStableFunc(spots, func(a, b spot) int { return rank(a) - rank(b) })
	for i := range spots {
		s := &spots[i]
		if !s.Occupied {
			continue
		}
		if err := c.identify(ctx, s); err != nil {
			return false, err
		}
		if s.Serial != c.options.Serial || s.Err != nil {
			continue
		}
		if err := c.ask(ctx, &s.Reader, connectTo(s.Name, s.Serial), c.searchTimeout()); err != nil {
			return false, err
		}
		answers.keep(s)
		if s.Serial == c.options.Serial && s.Err == nil {
			c.reader = s.Name
			return false, nil
		}
	}
	return missing(c.options.Serial, spots)
}

// identify finds out which card is in a reader. It asks the card only if no earlier answer
// counts, and never if another program has exclusive access.
func (c *Card) identify(ctx context.Context, s *spot) error {
	known := !s.asked.IsZero()
	switch {
	case s.exclusive:
		s.taken()
		return nil
	case known && (s.Serial == c.options.Serial || time.Since(s.asked) < askAgain):
		return nil
	}
	err := c.ask(ctx, &s.Reader, serialOf(s.Name), c.searchTimeout())
	answers.keep(s)
	return err
}

// taken notes that a program has exclusive access to the card. If it is a program of
// keycustodian, the card's serial is known.
func (s *spot) taken() {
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

// list returns the readers, without asking their cards.
func (c *Card) list(ctx context.Context) ([]spot, error) {
	answer, err := c.call(ctx, "list readers", "", []byte{askList}, listTimeout)
	if err != nil {
		return nil, err
	}
	var places []place
	if err := json.Unmarshal(answer[1:], &places); err != nil {
		return nil, fmt.Errorf("pcsc: list readers: %w", err)
	}
	spots := make([]spot, len(places))
	for i, p := range places {
		spots[i] = spot{Reader: Reader{Name: p.Name, Occupied: p.Occupied, ATR: p.ATR}, events: p.Events, exclusive: p.Exclusive}
	}
	return spots, nil
}

// serialOf is the request for the serial of the card in a reader.
func serialOf(reader string) []byte { return append([]byte{askSerial}, reader...) }

// connectTo is the request for a connection to the card in a reader, if it has this serial.
func connectTo(reader, serial string) []byte {
	return append([]byte{askConnect}, reader+"\x00"+serial...)
}

// ask sends a request about the card in a reader, and notes in r what the card is. An error of
// this card is stored in r.Err. The returned error is for failures that concern all readers.
func (c *Card) ask(ctx context.Context, r *Reader, request []byte, timeout time.Duration) error {
	answer, err := c.call(ctx, opConnect, r.Name, request, timeout)
	switch {
	case err != nil && (ctx.Err() != nil || errors.Is(err, ErrNoService) || errors.Is(err, ErrRefused) ||
		errors.Is(err, helper.ErrNotSent) || errors.Is(err, helper.ErrClosed)):
		return err
	case err != nil:
		r.Err = err
		return nil
	}
	var at place
	if err := json.Unmarshal(answer[1:], &at); err != nil {
		return fmt.Errorf("pcsc: connect %s: %w", r.Name, err)
	}
	r.ATR, r.Serial, r.SmartCardHSM, r.Err = at.ATR, at.Serial, at.Foreign == "", nil
	if !r.SmartCardHSM {
		r.Err = fmt.Errorf("pcsc: connect %s: %w: %s", r.Name, hsm.ErrUnsupported, at.Foreign)
	}
	return nil
}

// missing returns the error for a card that was not found. Only a card that is known to be in a
// reader is in use, or silent. For busy see find.
func missing(serial string, spots []spot) (busy bool, err error) {
	var there, unasked []string
	empty := 0
	for _, s := range spots {
		inUse := errors.Is(s.Err, hsm.ErrInUse)
		switch {
		case !s.Occupied:
			empty++
		case (inUse || errors.Is(s.Err, ErrSilent)) && s.has(serial):
			return inUse, fmt.Errorf("pcsc: card %s: %w", serial, s.Err)
		case s.Serial != "" && s.Serial != serial:
			there = append(there, s.Name+": "+s.Serial)
		case errors.Is(s.Err, hsm.ErrUnsupported):
			there = append(there, s.Name+": another kind of card")
		case inUse:
			unasked = append(unasked, s.Name)
		default:
			there = append(there, s.Name+": "+s.Err.Error())
		}
	}
	details := strings.Join(append(there, fmt.Sprintf("empty: %d", empty)), "; ")
	if len(unasked) == 0 {
		return false, fmt.Errorf("pcsc: card %s was not found: %w: put it into a reader (%s)", serial, hsm.ErrGone, details)
	}
	which := "1 reader could not be asked because another process uses it"
	if n := len(unasked); n > 1 {
		which = fmt.Sprintf("%d readers could not be asked because another process uses them", n)
	}
	return true, fmt.Errorf("pcsc: card %s was not found: %w; %s: %s: put it into a reader, or end the process that has it (%s)",
		serial, hsm.ErrGone, which, strings.Join(unasked, ", "), details)
}

// has reports whether the card, which could not be asked, is known to have this serial. The
// reader of a USB token may have the token's serial in its name.
func (s spot) has(serial string) bool {
	return s.Serial == serial || s.Serial == "" && strings.Contains(s.Name, serial)
}
