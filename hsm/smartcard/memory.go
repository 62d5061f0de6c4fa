package smartcard

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

// memory is what is known about the card's free memory.
type memory struct {
	known bool
	free  int // bytes; -1: the card does not tell
}

// readFreeMemory asks the card for its free memory. That makes the card collect what was deleted:
// before, it may refuse a command because it is full. The command is INITIALIZE without data.
func (d *Device) readFreeMemory(ctx context.Context, op string) error {
	data, word, err := d.sendOnce(ctx, op, apdu{class: 0x80, instruction: 0x50, expected: 256, readOnly: true})
	if err != nil {
		return err
	}
	d.memory = memory{true, parseMemory(data, word)}
	return nil
}

// parseMemory returns the free bytes, which are the first four of the last seven, or -1.
func parseMemory(data []byte, word status) int {
	at := len(data) - 7
	if word != statusOK || at < 0 || data[at] > 0x7F {
		return -1
	}
	return int(data[at])<<24 | int(data[at+1])<<16 | int(data[at+2])<<8 | int(data[at+3])
}

// sendInit sends INITIALIZE. A card may wipe itself and then say that it is full, because it has
// not collected what it has deleted. Then the command is sent again, and wiped is true.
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

// partialFailure returns the error for an operation that may have been done in part. It quotes the causes,
// since wrapping them would say that nothing was done. Only a rejected PIN is wrapped.
func (d *Device) partialFailure(op string, text string, causes ...error) error {
	err := errors.New(text)
	var pinErr *hsm.PINError
	if errors.As(errors.Join(causes...), &pinErr) {
		err = fmt.Errorf("%s: %w", text, pinErr)
	}
	return d.outcomeUnknown(op, err)
}
