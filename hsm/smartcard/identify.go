package smartcard

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
)

// applicationID is the application identifier (AID) of the SmartCard-HSM.
const applicationID = "\xE8\x2B\x06\x01\x04\x01\x81\xC3\x1F\x02\x01"

// selectApplication returns the SELECT command, which directs later commands to the SmartCard-HSM application.
func selectApplication() apdu {
	const selectByName = 0x04
	return apdu{instruction: insSelect, p1: selectByName, data: []byte(applicationID), responseLen: maxShortResponse}
}

// Serial returns the serial number of a card without opening it as a Device. It selects the application, which logs
// the card out. If the card is not a SmartCard-HSM, the error wraps [hsm.ErrUnsupported].
func Serial(ctx context.Context, card Card) (string, error) {
	d := &Device{card: card}
	if err := d.options.normalise(); err != nil {
		return "", err
	}
	id, err := d.identify(ctx)
	return id.serial, err
}

// identity is what a card reports about itself when its application is selected.
type identity struct {
	serial         string
	certificate    []byte // the content of fileIdentity
	version        string // the firmware version
	allowsPINReset bool   // the security officer's PIN (SO-PIN) can set a new user PIN
}

// optionPINReset is the card's option bit that allows the SO-PIN to set a new user PIN.
const optionPINReset = 0x01

// identify selects the application, which logs the card out, and reads the card's certificate.
func (d *Device) identify(ctx context.Context) (identity, error) {
	const op = "open"
	control, word, err := d.sendOnce(ctx, op, selectApplication())
	// SELECT is idempotent and does not depend on the card's state, so it can be retried after a reset.
	if errors.Is(err, ErrReset) || errors.Is(err, errResetMidResponse) {
		d.needsReselect = false // the failed sendOnce has set it
		control, word, err = d.sendOnce(ctx, op, selectApplication())
	}
	if err != nil {
		return identity{}, err
	}
	if word != statusOK {
		return identity{}, d.fail(op, hsm.ErrUnsupported, "the card has no SmartCard-HSM application: "+word.String())
	}
	options, version := parseControlInfo(control)

	// Use short responses, which every reader supports.
	certificate, err := d.readFileWith(ctx, op, fileIdentity, maxShortResponse, d.sendOnce)
	if isNoFile(err) {
		return identity{}, d.fail(op, hsm.ErrUnsupported, "the card has no certificate of its own: "+err.Error())
	}
	if err != nil {
		return identity{}, err
	}
	serial, err := parseSerial(certificate)
	if err != nil {
		return identity{}, d.fail(op, hsm.ErrUnsupported,
			"the card's certificate, file 2F02, is malformed: "+err.Error())
	}
	return identity{
		serial: serial, certificate: certificate, version: version, allowsPINReset: options&optionPINReset != 0,
	}, nil
}

// parseControlInfo returns the card's option bits and firmware version from the response to SELECT, or 0 and "unknown".
// The response is a template with tag 6F or 62. The last five bytes of its element with tag 85 are the options
// (2 bytes), a type, and the version (2 bytes).
func parseControlInfo(control []byte) (options int, version string) {
	version = "unknown"
	outer, _, err := cvc.Take(control)
	if err != nil || (outer.Tag != 0x6F && outer.Tag != 0x62) {
		return 0, version
	}
	fields, err := cvc.Split(outer.Value)
	if err != nil {
		return 0, version
	}
	value, _ := cvc.Find(fields, 0x85)
	n := len(value)
	if n < 5 {
		return 0, version
	}
	return int(value[n-5])<<8 | int(value[n-4]), fmt.Sprintf("%d.%d", value[n-2], value[n-1])
}

// parseSerial returns the card's serial number, given the content of its certificate file. The serial number is the
// holder (subject) name in the first certificate or request, without the trailing sequence number.
func parseSerial(certificate []byte) (string, error) {
	c, _, err := cvc.Parse(certificate)
	if err != nil {
		// The vendor's key may be on a curve that package cvc does not support, but the holder is still readable.
		holder, found := parseHolder(certificate)
		if !found {
			return "", err
		}
		return trimSequenceNumber(holder)
	}
	return trimSequenceNumber(c.Holder)
}

// parseHolder returns the holder name (tag 5F20) from the body (7F4E) of a card-verifiable certificate (7F21),
// without interpreting the other fields.
func parseHolder(certificate []byte) (string, bool) {
	outer, _, err := cvc.Take(certificate)
	if err == nil && outer.Tag == 0x67 { // a request, which encloses a certificate
		outer, _, err = cvc.Take(outer.Value)
	}
	if err != nil || outer.Tag != 0x7F21 {
		return "", false
	}
	body, _, err := cvc.Take(outer.Value)
	if err != nil || body.Tag != 0x7F4E {
		return "", false
	}
	fields, err := cvc.Split(body.Value)
	if err != nil {
		return "", false
	}
	holder, found := cvc.Find(fields, 0x5F20)
	return string(holder), found
}

// trimSequenceNumber validates a holder name and removes the sequence number at its end.
func trimSequenceNumber(holder string) (string, error) {
	const sequenceLen = 5
	if len(holder) <= sequenceLen || len(holder) > cvc.MaxReference {
		return "", fmt.Errorf("a holder of %d characters", len(holder))
	}
	for _, c := range []byte(holder) {
		if c <= ' ' || c > '~' {
			return "", fmt.Errorf("a holder that is not printable: %s", hex.EncodeToString([]byte(holder)))
		}
	}
	return holder[:len(holder)-sequenceLen], nil
}

// restoreSession invalidates the cached state of the card, calls reselect, and logs in again if the Device was
// logged in.
func (d *Device) restoreSession(ctx context.Context, op string) error {
	d.dkekComplete, d.memory = false, memory{}
	clear(d.keyCache)
	if err := d.reselect(ctx, op); err != nil {
		return err
	}
	return d.loginAgain(ctx, op)
}

// reselect selects the application again, which logs the card out, and checks that the card has not been swapped.
func (d *Device) reselect(ctx context.Context, op string) error {
	// While needsReselect is set, sendWithRetry restores the session before it sends a command. Each failure below
	// sets the flag again.
	d.needsReselect = false
	current, err := d.identify(ctx)
	if err != nil {
		d.needsReselect = true
		return err
	}
	if current.serial != d.serial {
		d.needsReselect = true
		d.pins.dropLogin()
		return d.fail(op, hsm.ErrGone, "the reader now contains a different card: "+current.serial)
	}
	d.identity = current
	return nil
}

// readLoginState reports whether the card is logged in with the user PIN, by any program, and whether it is blank.
// A blank card has neither a user PIN nor an SO-PIN, so the SO-PIN is queried only if the user PIN may be missing.
func (d *Device) readLoginState(ctx context.Context, op string) (loggedIn, blank bool, err error) {
	for _, reference := range []byte{userPIN, soPIN} {
		_, word, err := d.sendWithRetry(ctx, op, pinQuery(reference))
		// The status word shows that the PIN exists if it reports the tries left, a blocked or invalid PIN, or a need
		// for public-key authentication. An invalid user PIN is an exception, which the switch handles first.
		_, hasTries := word.tries()
		pinExists := hasTries || word == statusBlocked || word == statusInvalid || word == statusPublicKeyAuth
		switch {
		case err != nil:
			return false, false, err
		case word == statusNotFound || (word == statusInvalid && reference == userPIN):
			// For the user PIN, statusInvalid means either a transport PIN (an initial PIN that must be changed) or,
			// in firmware 1, no PIN. The state of the SO-PIN distinguishes the two.
			continue
		case word == statusOK:
			return reference == userPIN, false, nil
		case pinExists:
			return false, false, nil
		}
		return false, false, d.statusErrorFor(op, fmt.Sprintf("PIN %02X", reference), word)
	}
	return false, true, nil
}

// Info returns the card's identity, state and free capacity. No login is required.
func (d *Device) Info(ctx context.Context) (hsm.Info, error) {
	const op = "info"
	done, err := d.begin(ctx, op)
	if err != nil {
		return hsm.Info{}, err
	}
	defer done()
	info := hsm.Info{
		Kind: "smartcard-hsm", Serial: d.serial, Model: "SmartCard-HSM", Firmware: d.version,
		Certificate: bytes.Clone(d.certificate), Slots: maxSlots, FreeSlots: unknownCount, FreeBytes: unknownCount,
	}
	loggedIn, blank, err := d.readLoginState(ctx, op)
	switch {
	case err != nil:
		return hsm.Info{}, err
	case blank:
		info.State = hsm.Blank
		return info, nil
	}
	// Another program may have logged the card in. This Device is logged in only if it also retains the user PIN.
	info.LoggedIn = loggedIn && d.pins.retained != nil
	if _, info.State, err = d.readDKEKStatus(ctx, op); err != nil {
		return hsm.Info{}, err
	}
	tokenInfo, err := d.readFile(ctx, op, fileTokenInfo)
	if err != nil && !isNoFile(err) {
		return hsm.Info{}, err
	}
	info.Label = parseTokenLabel(tokenInfo)
	listed, err := d.enumerate(ctx, op)
	if err != nil {
		return hsm.Info{}, err
	}
	if len(listed.keys) >= maxSlots {
		info.FreeSlots = 0
	}
	if !d.memory.known {
		if err := d.readFreeMemory(ctx, op); err != nil {
			return hsm.Info{}, err
		}
	}
	info.FreeBytes = d.memory.free
	return info, nil
}
