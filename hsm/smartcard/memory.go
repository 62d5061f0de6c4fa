package smartcard

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

// memory caches the amount of free memory in the card.
type memory struct {
	known bool
	free  int // in bytes, or -1 if the card does not report it
}

// readFreeMemory updates d.memory by sending INITIALIZE without data. The query also makes the card reclaim the
// memory of deleted objects. Until then, the card may reject commands because it is full.
func (d *Device) readFreeMemory(ctx context.Context, op string) error {
	data, word, err := d.sendOnce(ctx, op, apdu{class: 0x80, instruction: 0x50, expected: 256, readOnly: true})
	if err != nil {
		return err
	}
	d.memory = memory{true, parseMemory(data, word)}
	return nil
}

// parseMemory returns the number of free bytes, which is in the first four of the last seven bytes of data. It
// returns -1 if the response has no valid number.
func parseMemory(data []byte, word status) int {
	at := len(data) - 7
	if word != statusOK || at < 0 || data[at] > 0x7F {
		return -1
	}
	return int(data[at])<<24 | int(data[at+1])<<16 | int(data[at+2])<<8 | int(data[at+3])
}

// sendInit sends INITIALIZE. A card may wipe itself and then report that it is full, because it has not reclaimed the
// memory of the deleted objects. In that case sendInit has the memory reclaimed, retries once, and sets wiped.
func (d *Device) sendInit(ctx context.Context, op string, command apdu) (word status, wiped bool, err error) {
	_, word, err = d.sendOnce(ctx, op, command)
	if err != nil || word != statusFull {
		return word, false, err
	}
	if err = d.readFreeMemory(ctx, op); err == nil {
		_, word, err = d.sendOnce(ctx, op, command)
	}
	return word, true, err
}

// partialFailure returns the error for an operation that may have been partly performed. text must quote the causes.
// They are not wrapped, because an *hsm.Error would tell the caller that nothing was done. The exception is an
// *hsm.PINError among them, which is wrapped on its own.
func (d *Device) partialFailure(op string, text string, causes ...error) error {
	err := errors.New(text)
	var pinErr *hsm.PINError
	if errors.As(errors.Join(causes...), &pinErr) {
		err = fmt.Errorf("%s: %w", text, pinErr)
	}
	return d.outcomeUnknown(op, err)
}
