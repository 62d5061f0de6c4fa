package smartcard

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// Initialise wipes the card and prepares it for shares. Then it writes the label, with the new
// PIN. After an interruption between the two, the card has no label.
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
	blank := false
	left, err := d.left(ctx, op, soPIN, d.ask)
	switch {
	case isBlank(err): // a blank card accepts any SO-PIN
		blank = true
	case isCause(err, errTransport): // the number of tries is known only afterwards
		left = -1
	case err != nil:
		return err
	case left == 0:
		return d.fail(op, hsm.ErrSOPINBlocked, "")
	}
	d.pins.forget()
	d.dkekComplete, d.memory = false, memory{}
	clear(d.keyCache)
	command := apdu{class: 0x80, instruction: 0x50, data: encodeInitData(o, so)}
	word, wiped, err := d.sendInit(ctx, op, command)
	wipe(command.data)
	switch {
	case err != nil:
	case blank:
		err = d.verdict(op, word, true)
	default:
		err = d.soVerdict(ctx, op, word, left, true)
	}
	switch {
	case isContext(err):
		return err
	case err != nil && wiped:
		return d.doubt(op, fmt.Sprintf("the card may have been wiped, and then this failed: %v", err), err)
	case err != nil:
		return err
	}
	d.pins.right(o.PIN)
	d.pins.maximum = o.Tries
	if err := d.finishInit(ctx, op, o); err != nil {
		d.needsReselect = true
		if isContext(err) {
			return err
		}
		return d.outcomeUnknown(op, fmt.Errorf("the card was wiped and initialised, but then this failed: %v", err))
	}
	return nil
}

// finishInit does what remains after the card was wiped. The caller must not pass on its errors
// as ones that say that nothing was done.
func (d *Device) finishInit(ctx context.Context, op string, o hsm.InitOptions) error {
	if o.Label != "" {
		if err := d.writeLabel(ctx, op, o); err != nil {
			return err
		}
	}
	return d.reselect(ctx, op) // reads the options again, and logs out
}

func (d *Device) validateInitOptions(op string, o hsm.InitOptions, so *secret.Bytes) error {
	switch {
	case o.Shares < 1 || o.Shares > maxShares:
		return d.fail(op, hsm.ErrBadInput, "a DKEK has 1 to 255 shares: without them no key could ever leave the device")
	case o.Tries < 0 || o.Tries > maxTries:
		return d.fail(op, hsm.ErrBadInput, "PIN tries are 1 to 10")
	case len(o.Label) > maxLabel:
		return d.fail(op, hsm.ErrBadInput, "a label has up to 32 bytes")
	case !goodPIN(o.PIN):
		return d.badPIN(op)
	case so == nil:
		return d.badSOPIN(op)
	case o.Tries > mostTries(o.PIN.Len()):
		return d.fail(op, hsm.ErrBadInput,
			fmt.Sprintf("a PIN of %d characters has at most %d tries: choose a longer PIN, or fewer tries", o.PIN.Len(), mostTries(o.PIN.Len())))
	}
	return nil
}

// encodeInitData encodes the data of INITIALIZE DEVICE. The caller wipes it.
func encodeInitData(o hsm.InitOptions, so *secret.Bytes) []byte {
	const allowPINReset = 0x01 // the SO-PIN sets a new user PIN
	out := append(make([]byte, 0, 64), 0x80, 2, 0, allowPINReset)
	o.PIN.With(func(p []byte) { out = cvc.Append(out, 0x81, p) })
	so.With(func(p []byte) { out = cvc.Append(out, 0x82, p) })
	out = cvc.Append(out, 0x91, []byte{byte(o.Tries)})
	return cvc.Append(out, 0x92, []byte{byte(o.Shares)})
}

func (d *Device) writeLabel(ctx context.Context, op string, o hsm.InitOptions) error {
	if err := d.send(ctx, op, o.PIN, o.Tries); err != nil {
		return err
	}
	err := d.writeFile(ctx, op, fileTokenInfo, encodeTokenInfo(o.Label))
	d.pins.forget()
	return err
}

func isBlank(err error) bool { return isCause(err, hsm.ErrNotInitialised) }
