package smartcard

import (
	"context"
	"errors"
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
	rawSOPIN := hsm.SOPINBytes(o.SOPIN)
	defer rawSOPIN.Wipe()
	if err := d.validateInitOptions(op, o, rawSOPIN); err != nil {
		return err
	}
	if o.Tries == 0 {
		o.Tries = defaultTries
	}
	if err := d.eraseAndSetPINs(ctx, op, o, rawSOPIN); err != nil {
		return err
	}
	d.pins.clearSuspect(o.PIN) // the PIN is now valid, even if the card rejected it before
	d.pins.maxUserTries = o.Tries
	if err := d.finishInit(ctx, op, o); err != nil {
		d.needsReselect = true
		if isContextError(err) {
			return err
		}
		// Use %v, not %w: callers take an *hsm.Error to mean that the card is unchanged.
		return d.outcomeUnknown(op, fmt.Errorf("the card was wiped and initialised, but a later step failed: %v", err))
	}
	return nil
}

// eraseAndSetPINs discards the Device's login and caches, sends INITIALIZE DEVICE, and interprets the response.
func (d *Device) eraseAndSetPINs(ctx context.Context, op string, o hsm.InitOptions, rawSOPIN *secret.Bytes) error {
	// Read how many tries the security officer's PIN (SO-PIN) has left. If the card rejects the command, a drop in
	// this number shows that the SO-PIN was wrong.
	triesBefore, err := d.triesLeft(ctx, op, soPIN, d.sendWithRetry)
	blank := errors.Is(err, hsm.ErrNotInitialised)
	switch {
	case blank: // a blank card accepts any SO-PIN
	case errors.Is(err, errTransportPIN): // a temporary initial PIN, whose tries the card does not report
		triesBefore = unknownCount
	case err != nil:
		return err
	case triesBefore == 0:
		return d.fail(op, hsm.ErrSOPINBlocked, "")
	}

	d.pins.dropLogin()
	d.dkekComplete, d.memory = false, memory{}
	clear(d.keyCache)
	command := apdu{class: classVendor, instruction: insInitialise, data: encodeInitData(o, rawSOPIN)}
	word, mayBeErased, err := d.sendInit(ctx, op, command)
	wipe(command.data)
	switch {
	case err != nil: // there is no status word to interpret
	case blank:
		err = d.pinStatusError(op, word, soPIN)
	default:
		err = d.checkSOPINStatus(ctx, op, insInitialise, word, triesBefore)
	}
	// A card can erase itself and then report that its memory is full, in which case sendInit sets mayBeErased.
	// partialFailure returns an error that does not imply that the card is unchanged.
	if err != nil && mayBeErased && !isContextError(err) {
		return d.partialFailure(op, fmt.Sprintf(
			"initialisation failed, and the card may have been wiped: %v", err), err)
	}
	return err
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

// validateInitOptions checks o against the card's limits. rawSOPIN is the decoded SO-PIN, or nil if that is malformed.
func (d *Device) validateInitOptions(op string, o hsm.InitOptions, rawSOPIN *secret.Bytes) error {
	switch {
	case o.Shares < 1 || o.Shares > maxShares:
		return d.fail(op, hsm.ErrBadInput,
			"the number of DKEK shares must be between 1 and 255: keys cannot be backed up without a DKEK")
	case o.Tries < 0 || o.Tries > maxTries:
		return d.fail(op, hsm.ErrBadInput, "the number of PIN tries must be between 1 and 10")
	case len(o.Label) > maxLabel:
		return d.fail(op, hsm.ErrBadInput, "the label must be at most 32 bytes long")
	case !validPINLength(o.PIN):
		return d.pinFormatError(op)
	case rawSOPIN == nil:
		return d.soPINFormatError(op)
	case o.Tries > maxTriesForLength(o.PIN.Len()):
		return d.fail(op, hsm.ErrBadInput,
			fmt.Sprintf("a PIN of %d characters allows at most %d tries: choose a longer PIN, or fewer tries",
				o.PIN.Len(), maxTriesForLength(o.PIN.Len())))
	}
	return nil
}

// encodeInitData encodes the data of INITIALIZE DEVICE. The result contains both PINs, so the caller must wipe it.
func encodeInitData(o hsm.InitOptions, rawSOPIN *secret.Bytes) []byte {
	const tagOptions, tagUserPIN, tagSOPIN, tagTries, tagShares = 0x80, 0x81, 0x82, 0x91, 0x92
	// Each element is a tag, a length and a value. The first holds two bytes of option bits, which allow the SO-PIN
	// to reset the user PIN. The capacity suffices for all the data, so that append leaves no copy of a PIN behind.
	out := append(make([]byte, 0, 64), tagOptions, 2, 0, optionPINReset)
	o.PIN.With(func(p []byte) { out = cvc.Append(out, tagUserPIN, p) })
	rawSOPIN.With(func(p []byte) { out = cvc.Append(out, tagSOPIN, p) })
	out = cvc.Append(out, tagTries, []byte{byte(o.Tries)})
	return cvc.Append(out, tagShares, []byte{byte(o.Shares)})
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
