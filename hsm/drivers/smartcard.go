//go:build pkcs11

package drivers

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
)

// openSmartcard opens a SmartCard-HSM through PC/SC, the system's smart card service. rest is the
// URI without its scheme. In modeWait, an unavailable card is opened by a later operation.
//
// Enrolment tests which key types a card can back up and restore, and writes the results to a
// record. The mode and that record determine which key types are enabled.
func openSmartcard(ctx context.Context, rest string, _ *hsm.Secret, mode openMode) (hsm.Token, error) {
	path, values, err := parsePathAndQuery(rest, cardParameters...)
	if err != nil {
		return hsm.Token{}, err
	}
	unplugged := make(chan struct{}, 1) // notifies the host program that the idle card was removed
	options := pcsc.Options{Pulled: func() {
		select {
		case unplugged <- struct{}{}:
		default:
		}
	}}
	if options.Serial, err = parseSerial(path); err != nil {
		return hsm.Token{}, err
	}
	if options.Timeout, err = parseTimeout(values); err != nil {
		return hsm.Token{}, err
	}
	cardOptions, err := parseReaderLimits(values)
	if err != nil {
		return hsm.Token{}, err
	}
	token, err := newTokenWithPINs(values)
	if err != nil {
		return hsm.Token{}, err
	}

	// In normal use, only the enrolled key types are enabled. A scratch card, in which shares are tested and
	// which is erased afterwards, also gets the untested types. Enrolment itself (modeEnrol) gets all types.
	enrolled, types := enrolment{}, smartcard.AllTypes()
	if mode.followsEnrolment() {
		if enrolled, err = readEnrolment(ctx, values["enrolment"]); err != nil {
			return hsm.Token{}, err
		}
		types = enrolled.cardTypes()
	} else if mode == modeScratch {
		types = scratchTypes(ctx, values["enrolment"], options.Serial)
	}
	cardOptions.Types = types

	firmware := enrolled.record.Firmware
	var opened atomic.Pointer[smartcard.Device] // nil until the card has been opened
	unopened := hardware{
		name:         "smartcard-hsm " + options.Serial,
		capabilities: smartcard.CapabilitiesOf(firmware, types),
		pinRules:     smartcard.PINRules,
		enrolled:     enrolled,
		open: func(ctx context.Context) (hsm.Device, error) {
			card, err := pcsc.Open(ctx, options)
			if err != nil {
				return nil, err
			}
			device, err := smartcard.Open(ctx, card, cardOptions)
			if err != nil {
				return nil, errors.Join(err, card.Close())
			}
			opened.Store(device)
			return device, nil
		},
	}
	token.Device, err = unopened.openOrDefer(ctx, mode)

	// A weakness is a warning that the card protects keys less well than it could, and depends on
	// the firmware version. If neither the card nor an enrolment record has supplied the version
	// yet, Inspect determines the weakness once the card has been opened.
	if device := opened.Load(); device != nil {
		firmware = device.Firmware()
	} else if firmware == "" {
		token.Inspect = func(context.Context) (string, error) {
			if device := opened.Load(); device != nil {
				return enrolled.cardWeakness(device.Firmware()), nil
			}
			return "", hsm.ErrGone
		}
	}
	token.Weakness, token.Pulled = enrolled.cardWeakness(firmware), unplugged
	return token, err
}

// cardWeakness describes the known weaknesses of the firmware and those found during enrolment.
func (e enrolment) cardWeakness(firmware string) string {
	ofFirmware, ofEnrolment := smartcard.Weakness(firmware), e.record.Weakness()
	if e.record.PINExport == enrol.ExportNotTried {
		ofEnrolment = phrase.PINExportUntested
	}
	if ofFirmware != "" && ofEnrolment != "" {
		return ofFirmware + "; " + ofEnrolment
	}
	return ofFirmware + ofEnrolment
}

// cardTypes returns the key types that a card may hold. These are the types for which enrolment
// generated a key and restored it from its backup.
//
// Some firmware generates weak AES keys and must not generate any, so enrolment cannot test those
// types. They are allowed too: such a key was generated elsewhere, so the card never has the only copy.
func (e enrolment) cardTypes() []hsm.KeyType {
	types := e.types()
	for _, result := range e.record.Results {
		restored, mustNotGenerate := result.Back, smartcard.OnlyHolds(e.record.Firmware, result.Type)
		if !restored && mustNotGenerate {
			types = append(types, result.Type)
		}
	}
	return types
}

// scratchTypes returns all key types except those that failed the card's enrolment. It ignores a record
// that is unreadable or belongs to another card, because a scratch card must still be opened to erase it.
func scratchTypes(ctx context.Context, path, serial string) []hsm.KeyType {
	e, err := readEnrolment(ctx, path)
	if err != nil || e.record.Serial != serial {
		return smartcard.AllTypes()
	}
	return slices.DeleteFunc(smartcard.AllTypes(), func(t hsm.KeyType) bool {
		tried := slices.ContainsFunc(e.record.Results, func(r enrol.Result) bool { return r.Type == t })
		return tried && !slices.Contains(e.cardTypes(), t)
	})
}

// parseSerial returns the serial in the path of a card's URI. It rejects other attributes, because a
// reader name or a label could later refer to a different card.
func parseSerial(path string) (serial string, err error) {
	for attribute := range strings.SplitSeq(path, ";") {
		name, value, _ := strings.Cut(attribute, "=")
		if name != "serial" || value == "" || serial != "" {
			return "", cause.CardSerialMissing.New(
				"the URI must identify the card by its serial alone, as in smartcard-hsm:serial=DENK0100000")
		}
		serial = value
	}
	return serial, nil
}

// Readers lists this machine's card readers and the cards in them. It does not disturb other programs:
// a card that is in use is listed with [hsm.ErrInUse]. It returns the errors of [pcsc.List], or
// [ErrNoHardware] in a binary without hardware drivers.
func Readers(ctx context.Context) ([]pcsc.Reader, error) { return pcsc.List(ctx) }

// cardParameters are the parameters of a card's URI.
var cardParameters = []string{
	"enrolment", "pin-source", "so-pin-source", "timeout", paramMaxCommand, paramMaxAnswer, paramChains,
}

// checkSmartcard returns the parameters of a card's URI if it is well formed.
func checkSmartcard(rest string) (map[string]string, error) {
	path, values, err := parsePathAndQuery(rest, cardParameters...)
	if err != nil {
		return nil, err
	}
	_, serialErr := parseSerial(path)
	_, timeoutErr := parseTimeout(values)
	_, readerErr := parseReaderLimits(values)
	return values, cmp.Or(serialErr, timeoutErr, readerErr)
}
