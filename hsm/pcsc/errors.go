package pcsc

import (
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

var (
	// ErrNoService means that pcscd is not running, or exited during the call.
	ErrNoService = errors.New("pcscd is not running")
	// ErrRefused means that this user may not use card readers.
	ErrRefused = errors.New("this user is not allowed to use card readers")
	// ErrNoReader means that pcscd has found no card reader.
	ErrNoReader = errors.New("no card reader was found")
	// ErrSilent means that a card timed out. Its helper process was killed.
	ErrSilent = errors.New("the card is not responding")
)

// Error describes a failed PC/SC call. It wraps the error of this package or of package hsm that
// corresponds to Code, if there is one.
type Error struct {
	Op     string // the operation, such as "connect" or "transmit"
	Reader string // the reader's name; may be empty
	Code   uint32 // the error code from winscard.h, such as 0x8010000B
}

func (e *Error) Error() string {
	where := ""
	if e.Reader != "" {
		where = " " + e.Reader
	}
	info := codes[e.Code]
	text := info.text
	if text == "" && info.cause != nil {
		text = info.cause.Error()
	}
	if text == "" {
		text = "the call failed"
	}
	text = fmt.Sprintf("pcsc: %s%s: %s (%08X)", e.Op, where, text, e.Code)
	if info.remedy != "" {
		text += ": " + info.remedy
	}
	return text
}

func (e *Error) Unwrap() error { return codes[e.Code].cause }

// Remedy returns advice for the operator on correcting the error, or "" if there is none. The error's
// message ends with the same advice.
func (e *Error) Remedy() string { return codes[e.Code].remedy }

// These error codes from winscard.h describe the state of a card or its connection.
const (
	codeInvalidHandle = 0x80100003
	codeInUse         = 0x8010000B
	codeNoReaders     = 0x8010002E
	codeReset         = 0x80100068
	codeRemoved       = 0x80100069
)

// codeInfo describes an error code of winscard.h.
type codeInfo struct {
	cause        error
	text, remedy string // if text is empty, the message of cause is used
}

const (
	remedyReplug       = "remove and reinsert the card, and check that its light is on"
	remedyStartService = "start pcscd (systemctl start pcscd.socket) and check its journal"
	remedyOtherProgram = "stop the other program (gpg-agent's scdaemon, a browser, an ssh-agent, another daemon), " +
		"or give it another reader"
)

var codes = map[uint32]codeInfo{
	0x80100001:        {text: "internal PC/SC error", remedy: remedyStartService},
	codeInvalidHandle: {cause: hsm.ErrGone, text: "the connection to the card was lost", remedy: remedyReplug},
	0x80100009:        {cause: hsm.ErrGone, text: "the reader is disconnected", remedy: "plug the reader in again"},
	0x8010000A:        {text: "PC/SC timed out", remedy: remedyReplug},
	codeInUse:         {cause: hsm.ErrInUse, remedy: remedyOtherProgram},
	0x8010000C: {cause: hsm.ErrGone, text: "no card is in the reader",
		remedy: "insert the card into the reader"},
	0x8010000F: {text: "card and reader have no protocol in common",
		remedy: "check that the card is inserted the right way round, and is a SmartCard-HSM"},
	0x80100010: {text: "the reader is not ready", remedy: remedyReplug},
	0x80100013: {cause: ErrNoService, text: "pcscd closed the connection", remedy: remedyStartService},
	0x80100016: {cause: hsm.ErrGone, text: "the command was interrupted: the card was removed or lost power",
		remedy: remedyReplug},
	0x80100017: {cause: hsm.ErrGone, text: "the reader is disconnected", remedy: "plug the reader in again"},
	0x8010001D: {cause: ErrNoService, remedy: remedyStartService},
	0x8010001E: {cause: ErrNoService, text: "pcscd was stopped", remedy: remedyStartService + "; " +
		"in a container, also check that the image's libpcsclite matches the host's version of pcscd"},
	codeNoReaders: {cause: ErrNoReader, remedy: "plug in a reader or token; " +
		"check that lsusb lists it; if it does, check pcscd's journal for a missing driver (Debian: libccid)"},
	0x8010002F: {cause: hsm.ErrGone, text: "data was lost on the way to the card", remedy: remedyReplug},
	0x80100066: {text: "the card does not respond to a reset",
		remedy: "check that the card is inserted the right way round; try another reader"},
	0x80100067:  {cause: hsm.ErrGone, text: "the card has no power", remedy: remedyReplug},
	codeReset:   {text: "the card was reset by another program", remedy: remedyOtherProgram},
	codeRemoved: {cause: hsm.ErrGone, text: "the card was removed", remedy: "insert the card into the reader"},
	0x8010006A: {cause: ErrRefused, text: "polkit denies this user access to card readers",
		remedy: "grant the user org.debian.pcsc-lite.access_pcsc and access_card in a polkit rule"},
}
