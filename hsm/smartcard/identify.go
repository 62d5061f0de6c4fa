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

// applicationID is the identifier of the application.
const applicationID = "\xE8\x2B\x06\x01\x04\x01\x81\xC3\x1F\x02\x01"

func selectApplication() apdu {
	return apdu{instruction: 0xA4, p1: 0x04, data: []byte(applicationID), expected: 256}
}

// Serial returns a card's serial and does nothing else with the card. It selects the
// application, which logs out. A card that is no SmartCard-HSM is hsm.ErrUnsupported.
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
	certificate    []byte
	version        string
	allowsPINReset bool // the SO-PIN may set a user PIN
}

// identify selects the application and reads the card's certificate. It logs out.
func (d *Device) identify(ctx context.Context) (identity, error) {
	const op = "open"
	control, word, err := d.plain(ctx, op, selectApplication())
	// SELECT needs no state and changes none: repeat it.
	if errors.Is(err, ErrReset) || errors.Is(err, errResetMidResponse) {
		d.needsReselect = false
		control, word, err = d.plain(ctx, op, selectApplication())
	}
	if err != nil {
		return identity{}, err
	}
	if word != statusOK {
		return identity{}, d.fail(op, hsm.ErrUnsupported, "the card has no SmartCard-HSM application: "+word.String())
	}
	options, version := parseControlInfo(control)
	certificate, err := d.readFileWith(ctx, op, fileIdentity, ShortAnswer-2, d.plain) // so that every reader can do it
	if isNoFile(err) {
		return identity{}, d.fail(op, hsm.ErrUnsupported, "the card has no certificate of its own: "+err.Error())
	}
	if err != nil {
		return identity{}, err
	}
	serial, err := parseSerial(certificate)
	if err != nil {
		return identity{}, d.fail(op, hsm.ErrUnsupported, "the card's certificate, file 2F02, is malformed: "+err.Error())
	}
	return identity{serial, certificate, version, options&1 != 0}, nil
}

// parseControlInfo reads options and version from the application's control information. They are
// in the data object 85, whose last five bytes are options (2), a type, and the version (2).
func parseControlInfo(control []byte) (options int, version string) {
	version = "unknown"
	outer, _, err := cvc.Take(control)
	if err != nil || outer.Tag != 0x6F && outer.Tag != 0x62 {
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

// parseSerial returns the serial in the first certificate or request of the card's own file: the
// holder without its last five characters, which are a number.
func parseSerial(certificate []byte) (string, error) {
	c, _, err := cvc.Parse(certificate)
	if err != nil {
		// The vendor's key may be on a curve that cvc does not read. The holder can be read
		// anyway.
		holder, found := parseHolder(certificate)
		if !found {
			return "", err
		}
		return trimSequenceNumber(holder)
	}
	return trimSequenceNumber(c.Holder)
}

func parseHolder(certificate []byte) (string, bool) {
	outer, _, err := cvc.Take(certificate)
	if err == nil && outer.Tag == 0x67 { // a request, which has a certificate in it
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

// restoreSession selects the application again, checks that it is the same card, and logs in again if
// there was a login.
func (d *Device) restoreSession(ctx context.Context, op string) error {
	d.dkekComplete, d.memory = false, memory{}
	clear(d.keyCache)
	if err := d.reselect(ctx, op); err != nil {
		return err
	}
	return d.loginAgain(ctx, op)
}

// reselect selects the application again, which logs out, and checks that it is the same card.
func (d *Device) reselect(ctx context.Context, op string) error {
	d.needsReselect = false
	current, err := d.identify(ctx)
	if err != nil {
		d.needsReselect = true
		return err
	}
	if current.serial != d.serial {
		d.needsReselect = true
		d.pins.forget()
		return d.fail(op, hsm.ErrGone, "there is another card in its place: "+current.serial)
	}
	d.identity = current
	return nil
}

// readLoginState reports whether somebody is logged in, and whether the card is blank, which means
// that it has neither a user PIN nor an SO-PIN.
func (d *Device) readLoginState(ctx context.Context, op string) (loggedIn, blank bool, err error) {
	for _, reference := range []byte{userPIN, soPIN} {
		_, word, err := d.ask(ctx, op, verify(reference, nil))
		_, counted := word.tries()
		switch {
		case err != nil:
			return false, false, err
		case word == statusNotFound || word == statusInvalid && reference == userPIN:
			continue // a transport PIN, or none in firmware 1: the SO-PIN tells which
		case word == statusOK:
			return reference == userPIN, false, nil
		case counted || word == statusBlocked || word == statusInvalid || word == statusKeys:
			return false, false, nil
		}
		return false, false, d.refusalOf(op, fmt.Sprintf("PIN %02X", reference), word)
	}
	return false, true, nil
}

// Info identifies the card. It works without login.
func (d *Device) Info(ctx context.Context) (hsm.Info, error) {
	const op = "info"
	done, err := d.begin(ctx, op)
	if err != nil {
		return hsm.Info{}, err
	}
	defer done()
	info := hsm.Info{
		Kind: "smartcard-hsm", Serial: d.serial, Model: "SmartCard-HSM", Firmware: d.version, Certificate: bytes.Clone(d.certificate),
		Slots: maxSlots, FreeSlots: -1, FreeBytes: -1,
	}
	loggedIn, blank, err := d.readLoginState(ctx, op)
	switch {
	case err != nil:
		return hsm.Info{}, err
	case blank:
		info.State = hsm.Blank
		return info, nil
	}
	info.LoggedIn = loggedIn && d.pins.user != nil
	if _, info.State, err = d.readDKEKStatus(ctx, op); err != nil {
		return hsm.Info{}, err
	}
	tokenInfo, err := d.readFile(ctx, op, fileTokenInfo)
	if err != nil && !isNoFile(err) {
		return hsm.Info{}, err
	}
	info.Label = parseTokenLabel(tokenInfo)
	all, err := d.enumerate(ctx, op)
	if err != nil {
		return hsm.Info{}, err
	}
	if len(all.keys) >= maxSlots {
		info.FreeSlots = 0
	}
	if !d.memory.known {
		if err := d.freeMemory(ctx, op); err != nil {
			return hsm.Info{}, err
		}
	}
	info.FreeBytes = d.memory.free
	return info, nil
}
