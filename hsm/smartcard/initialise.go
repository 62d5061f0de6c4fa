package smartcard

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// Initialise erases the card, sets its PINs, and prepares it to import DKEK shares. It then writes the label, if any,
// using the new PIN. If it is interrupted between the two steps, the card has no label. On success, the card is
// logged out.
func (d *Device) Initialise(ctx context.Context, o hsm.InitOptions) error {
	const op = "initialise"
	done, err := d.begin(ctx, op)
	if err != nil {
		return err
	}
	defer done()
	so := hsm.SOPINBytes(o.SOPIN)
	defer so.Wipe()
	if err := d.validateInitOptions(op, o, so); err != nil {
		return err
	}
	if o.Tries == 0 {
		o.Tries = 3
	}

	// Read how many tries the security officer's PIN (SO-PIN) has left. If the card rejects the command, a drop in
	// this number shows that the SO-PIN was wrong.
	blank := false
	left, err := d.triesLeft(ctx, op, soPIN, d.sendWithRetry)
	switch {
	case isBlank(err): // a blank card accepts any SO-PIN
		blank = true
	case isCause(err, errTransportPIN): // the number of tries is known only afterwards
		left = -1
	case err != nil:
		return err
	case left == 0:
		return d.fail(op, hsm.ErrSOPINBlocked, "")
	}
	d.pins.dropLogin()
	d.dkekComplete, d.memory = false, memory{}
	clear(d.keyCache)
	command := apdu{class: 0x80, instruction: 0x50, data: encodeInitData(o, so)} // INITIALIZE DEVICE
	word, wiped, err := d.sendInit(ctx, op, command)
	wipe(command.data)
	switch {
	case err != nil:
	case blank:
		err = d.pinStatusError(op, word, true /* SO-PIN */)
	default:
		err = d.checkSOPINStatus(ctx, op, word, left, true /* initialise */)
	}
	switch {
	case isContextError(err):
		return err
	case err != nil && wiped:
		return d.partialFailure(op, fmt.Sprintf("the card may have been wiped, and then this failed: %v", err), err)
	case err != nil:
		return err
	}
	d.pins.clearSuspect(o.PIN)
	d.pins.maxUserTries = o.Tries
	if err := d.finishInit(ctx, op, o); err != nil {
		d.needsReselect = true
		if isContextError(err) {
			return err
		}
		return d.outcomeUnknown(op, fmt.Errorf("the card was wiped and initialised, but then this failed: %v", err))
	}
	return nil
}

// finishInit writes the label to a newly initialised card and logs out. The caller must not return or wrap an
// *hsm.Error from it, because that would mean that the card is unchanged.
func (d *Device) finishInit(ctx context.Context, op string, o hsm.InitOptions) error {
	if o.Label != "" {
		if err := d.writeLabel(ctx, op, o); err != nil {
			return err
		}
	}
	return d.reselect(ctx, op) // also reads the card's new option bits
}

// validateInitOptions checks o against the card's limits. so is the decoded SO-PIN, or nil if that is malformed.
func (d *Device) validateInitOptions(op string, o hsm.InitOptions, so *secret.Bytes) error {
	switch {
	case o.Shares < 1 || o.Shares > maxShares:
		return d.fail(op, hsm.ErrBadInput,
			"a DKEK has 1 to 255 shares: without them no key could ever leave the device")
	case o.Tries < 0 || o.Tries > maxTries:
		return d.fail(op, hsm.ErrBadInput, "PIN tries are 1 to 10")
	case len(o.Label) > maxLabel:
		return d.fail(op, hsm.ErrBadInput, "a label has up to 32 bytes")
	case !validPINLength(o.PIN):
		return d.pinFormatError(op)
	case so == nil:
		return d.soPINFormatError(op)
	case o.Tries > maxTriesForLength(o.PIN.Len()):
		return d.fail(op, hsm.ErrBadInput,
			fmt.Sprintf("a PIN of %d characters has at most %d tries: choose a longer PIN, or fewer tries",
				o.PIN.Len(), maxTriesForLength(o.PIN.Len())))
	}
	return nil
}

// encodeInitData encodes the data of INITIALIZE DEVICE. The result contains both PINs, so the caller must wipe it.
func encodeInitData(o hsm.InitOptions, so *secret.Bytes) []byte {
	const allowPINReset = 0x01 // the option bit that allows the SO-PIN to set a new user PIN
	out := append(make([]byte, 0, 64), 0x80, 2, 0, allowPINReset)
	o.PIN.With(func(p []byte) { out = cvc.Append(out, 0x81, p) })
	so.With(func(p []byte) { out = cvc.Append(out, 0x82, p) })
	out = cvc.Append(out, 0x91, []byte{byte(o.Tries)})
	return cvc.Append(out, 0x92, []byte{byte(o.Shares)})
}

// writeLabel logs in with the new PIN and writes the card's label. The Device does not retain the PIN.
func (d *Device) writeLabel(ctx context.Context, op string, o hsm.InitOptions) error {
	if err := d.verifyUserPIN(ctx, op, o.PIN, o.Tries); err != nil {
		return err
	}
	err := d.writeFile(ctx, op, fileTokenInfo, encodeTokenInfo(o.Label))
	d.pins.dropLogin()
	return err
}

func isBlank(err error) bool { return isCause(err, hsm.ErrNotInitialised) }
