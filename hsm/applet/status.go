package applet

import (
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

// status is the two-byte status word that ends a response (ISO 7816-4). It implements error so that
// command handlers can return it.
type status uint16

const (
	statusOK                 status = 0x9000
	statusMore               status = 0x6100 // the low byte is the number of bytes remaining, or 0 for 256 or more
	statusShort              status = 0x6282 // the file is shorter than the requested length
	statusTriesLeft          status = 0x63C0 // plus the number of tries left
	statusStorageFailure     status = 0x6581
	statusWrongLength        status = 0x6700
	statusNoSecureMessaging  status = 0x6882 // secure messaging is not supported
	statusChainIncomplete    status = 0x6883 // the last command of a chain was expected
	statusChainUnsupported   status = 0x6884 // chains are not supported
	statusLoginRequired      status = 0x6982 // a login is required
	statusBlocked            status = 0x6983
	statusInvalid            status = 0x6984 // wrong DKEK, key operation limit reached, or (before 2.0) PIN not set
	statusNotAllowed         status = 0x6985 // conditions of use not satisfied
	statusWrongData          status = 0x6A80
	statusUnsupported        status = 0x6A81
	statusNoFile             status = 0x6A82
	statusFull               status = 0x6A84
	statusWrongParameters    status = 0x6A86
	statusNotFound           status = 0x6A88 // there is no such key or PIN
	statusExists             status = 0x6A89
	statusWrongOffset        status = 0x6B00
	statusUnknownInstruction status = 0x6D00
	statusUnknownClass       status = 0x6E00
	statusUnknown            status = 0x6F00
)

func (s status) Error() string { return fmt.Sprintf("status %04X", uint16(s)) }

// statusOf maps the error from a command handler to a status word.
func statusOf(err error) status {
	if err == nil {
		return statusOK
	}
	var known status
	if errors.As(err, &known) {
		return known
	}
	var rejected *hsm.PINError
	if errors.As(err, &rejected) {
		return statusTriesLeft | status(min(max(rejected.Left, 0), 15))
	}
	for _, c := range []struct {
		cause  error
		status status
	}{
		{hsm.ErrStorage, statusStorageFailure},
		{hsm.ErrNotLoggedIn, statusLoginRequired},
		{hsm.ErrNotInitialised, statusNotAllowed},
		{hsm.ErrPINBlocked, statusBlocked},
		{hsm.ErrBadPINFormat, statusWrongLength},
		{hsm.ErrSharesMissing, statusNotAllowed},
		{hsm.ErrTooManyShares, statusNotAllowed},
		{hsm.ErrNoKey, statusNotFound},
		{hsm.ErrSlotUsed, statusExists},
		{hsm.ErrBadSlot, statusWrongParameters},
		{hsm.ErrFull, statusFull},
		{hsm.ErrUnsupported, statusUnsupported},
		{hsm.ErrWrongDKEK, statusInvalid},
		{hsm.ErrBadBlob, statusWrongData},
		{hsm.ErrBadInput, statusWrongData},
		{hsm.ErrTooLarge, statusWrongLength},
		{hsm.ErrDecryption, statusWrongData},
	} {
		if errors.Is(err, c.cause) {
			return c.status
		}
	}
	return statusUnknown
}
