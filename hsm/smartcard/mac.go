package smartcard

import (
	"context"
	"crypto/aes"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// CMAC returns the 16-byte AES-CMAC of message. It is unknown how cards respond to a CMAC command without data, so
// the driver computes the CMAC of an empty message itself, using the card to encrypt single blocks.
func (d *Device) CMAC(ctx context.Context, slot hsm.Slot, message []byte) ([]byte, error) {
	const op = "CMAC"
	done, block, err := d.beginSymmetric(ctx, op, slot, len(message), d.Capabilities().MaxCMAC)
	if err != nil {
		return nil, err
	}
	defer done()
	if len(message) == 0 {
		mac := keyblob.CMAC(block, nil)
		return mac[:], block.err
	}
	mac, err := d.executeWithKey(ctx, op, slot, cipherCommand(slot, algorithmCMAC, message))
	// Some card readers silently truncate a long command, which the card then rejects as malformed.
	if errors.Is(err, hsm.ErrBadInput) && len(message)+commandOverhead > safeCommandSize {
		return nil, d.fail(op, hsm.ErrTooLarge, fmt.Sprintf(
			"the card rejected a message of %d bytes, which may be too long for its reader: "+
				"send a shorter message, or use another reader", len(message)))
	}
	if err == nil && len(mac) != aes.BlockSize {
		err = d.fail(op, hsm.ErrUnsupported, "the card's answer is not a CMAC")
	}
	return mac, err
}

// Random returns n bytes from the card's random number generator. n must not exceed [hsm.MaxRandom].
func (d *Device) Random(ctx context.Context, n int) ([]byte, error) {
	const op = "random"
	done, err := d.beginLoggedIn(ctx, op)
	if err != nil {
		return nil, err
	}
	defer done()
	switch {
	case n < 0:
		return nil, d.fail(op, hsm.ErrBadInput, "the number of bytes must not be negative")
	case n > hsm.MaxRandom:
		return nil, d.fail(op, hsm.ErrTooLarge, fmt.Sprintf("at most %d bytes are allowed", hsm.MaxRandom))
	}
	chunkSize := min(readChunkSize, d.options.Answer-statusSize) // Answer is the reader's maximum response size
	out := make([]byte, 0, n)
	for len(out) < n {
		want := min(chunkSize, n-len(out))
		data, err := d.execute(ctx, op, apdu{instruction: insGetChallenge, responseLen: want, readOnly: true})
		if err != nil {
			return nil, err
		}
		if len(data) != want {
			return nil, d.fail(op, hsm.ErrUnsupported,
				fmt.Sprintf("the card returned %d random bytes instead of %d", len(data), want))
		}
		out = append(out, data...)
	}
	return out, nil
}
