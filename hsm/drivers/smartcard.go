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
)

// openSmartcard opens a SmartCard-HSM through PC/SC, for the key types in its enrolment or, to
// enrol it, for all types.
func openSmartcard(ctx context.Context, rest string, _ *hsm.Secret, mode openMode) (hsm.Token, error) {
	path, values, err := parsePathAndQuery(rest, cardParameters...)
	if err != nil {
		return hsm.Token{}, err
	}
	pulled := make(chan struct{}, 1)
	options := pcsc.Options{Pulled: func() {
		select {
		case pulled <- struct{}{}:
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
	var opened atomic.Pointer[smartcard.Device] // nil until the card is there
	token.Device, err = hardware{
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
	}.openOrDefer(ctx, mode)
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
	token.Weakness, token.Pulled = enrolled.cardWeakness(firmware), pulled
	return token, err
}

// cardWeakness joins what is known of a firmware and what the enrolment has found.
func (e enrolment) cardWeakness(firmware string) string {
	known, found := smartcard.Weakness(firmware), e.record.Weakness()
	if e.record.PINExport == enrol.ExportNotTried {
		found = hsm.WeaknessUnknown + "not tried whether the PIN alone takes keys out of this card"
	}
	if known != "" && found != "" {
		return known + "; " + found
	}
	return known + found
}

// cardTypes returns the key types that a card holds: those that were restored, and those that its
// firmware must not make, which an enrolment cannot try. A key of such a type was made elsewhere, so
// the card never has its only copy.
func (e enrolment) cardTypes() []hsm.KeyType {
	types := e.types()
	for _, result := range e.record.Results {
		if !result.Back && smartcard.OnlyHolds(e.record.Firmware, result.Type) {
			types = append(types, result.Type)
		}
	}
	return types
}

// scratchTypes returns all key types but those that failed in a card's enrolment. A scratch card must be
// erased in any case, so a file that is unreadable or of another card only leaves all types.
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

// parseSerial returns a card's serial, the only attribute that it accepts. A reader or a label may
// belong to another card tomorrow.
func parseSerial(path string) (serial string, err error) {
	for attribute := range strings.SplitSeq(path, ";") {
		name, value, _ := strings.Cut(attribute, "=")
		if name != "serial" || value == "" || serial != "" {
			return "", errors.New("a card is named by its serial alone, as in smartcard-hsm:serial=DENK0100000 (nodectl device list --local shows it)")
		}
		serial = value
	}
	return serial, nil
}

// Readers lists the card readers of this machine and the cards in them. It disturbs no other
// program: a card that is in use has hsm.ErrInUse. Errors: those of pcsc.List, and
// ErrNoHardware in a binary without the drivers.
func Readers(ctx context.Context) ([]pcsc.Reader, error) { return pcsc.List(ctx) }

// cardParameters are the parameters of a card's URI.
var cardParameters = []string{"enrolment", "pin-source", "so-pin-source", "timeout", paramMaxCommand, paramMaxAnswer, paramChains}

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
