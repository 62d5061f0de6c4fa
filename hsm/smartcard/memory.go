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
	free  int // in bytes, or unknownCount if the card does not report it
}

// readFreeMemory updates d.memory. It sends INITIALIZE without data, which is a query and does not erase the card.
// The query also makes the card reclaim the memory of deleted objects. Until then, the card may report that it is full.
func (d *Device) readFreeMemory(ctx context.Context, op string) error {
	query := apdu{class: classVendor, instruction: insInitialise, responseLen: maxShortResponse, readOnly: true}
	data, word, err := d.sendOnce(ctx, op, query)
	if err != nil {
		return err
	}
	d.memory = memory{known: true, free: parseFreeMemory(data, word)}
	return nil
}

// parseFreeMemory returns the number of free bytes, which is in the first four of the last seven bytes of data. It
// returns unknownCount if the query failed, or if the number is missing or does not fit in an int32.
func parseFreeMemory(data []byte, word status) int {
	at := len(data) - 7
	if word != statusOK || at < 0 || data[at] > 0x7F {
		return unknownCount
	}
	return int(data[at])<<24 | int(data[at+1])<<16 | int(data[at+2])<<8 | int(data[at+3])
}

// sendInit sends INITIALIZE. A card may erase itself and then report that it is full, because it has not reclaimed the
// memory of the deleted objects. In that case sendInit makes the card reclaim the memory and retries once. mayBeErased
// is then true, even if the retry fails.
func (d *Device) sendInit(ctx context.Context, op string, command apdu) (word status, mayBeErased bool, err error) {
	_, word, err = d.sendOnce(ctx, op, command)
	if err != nil || word != statusFull {
		return word, false, err
	}
	if err := d.readFreeMemory(ctx, op); err != nil {
		return word, true, err
	}
	_, word, err = d.sendOnce(ctx, op, command)
	return word, true, err
}

// partialFailure returns the error for an operation that may have been partly performed. text must quote the causes.
// They are not wrapped, because an *hsm.Error means that the operation had no effect. The exception is an
// *hsm.PINError among them, which is wrapped on its own.
func (d *Device) partialFailure(op string, text string, causes ...error) error {
	err := errors.New(text)
	var pinErr *hsm.PINError
	if errors.As(errors.Join(causes...), &pinErr) {
		err = fmt.Errorf("%s: %w", text, pinErr)
	}
	return d.outcomeUnknown(op, err)
}
