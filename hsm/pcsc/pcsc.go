// Package pcsc carries commands to a SmartCard-HSM through PC/SC, which is pcscd and its readers. With the
// tag pkcs11 it has [Open], which finds a card by its serial and reserves it for this process, and [List],
// which lists the readers and their cards. Without the tag it has only the types. It is for package
// drivers, through which other programs open cards. The part of its API that the module's testdata/api.txt
// lists is stable, and the rest may change.
//
// PC/SC is the standard API for smart card readers. Its calls cannot be cancelled and a reader's driver
// may crash, so each card has its own helper process (see hsm/internal/helper) that makes all the calls.
//
// A [Card] sends its caller's commands only to the card with its serial. It recovers when a command
// times out, the card is removed and reinserted (even in another reader), another program resets the
// card, pcscd restarts, or the helper dies. The command in progress may fail, and the next command
// searches for the card again.
//
// The outcome of a command that got no response is unknown. Nothing was tested with hardware: see
// ../smartcard/DESIGN.md.
//
//	card, err := pcsc.Open(ctx, pcsc.Options{Serial: "DENK0100000"})
//	device, err := smartcard.Open(ctx, card, smartcard.Options{})
package pcsc

import "bytes"

// Reader describes a card reader and the card in it.
type Reader struct {
	Name         string
	Occupied     bool   // the reader contains a card
	ATR          []byte // the card's answer to reset; nil if the card has no power and was not queried
	SmartCardHSM bool   // the card responded as a SmartCard-HSM
	Serial       string // the SmartCard-HSM's serial, if known
	// Err is the reason why the card could not be queried, such as hsm.ErrInUse, ErrSilent or an *Error.
	// It wraps hsm.ErrUnsupported if the card is not a SmartCard-HSM.
	Err error
}

// LooksRight reports whether the card's answer to reset (ATR) is that of a SmartCard-HSM, whose historical
// bytes contain "THSM1". The ATR does not identify an individual card, but it is available even while
// another program uses the card.
func (r Reader) LooksRight() bool { return isHSMATR(r.ATR) }

func isHSMATR(atr []byte) bool { return bytes.Contains(atr, []byte("THSM1")) }
