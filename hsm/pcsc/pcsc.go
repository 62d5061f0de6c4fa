// Package pcsc carries commands to a SmartCard-HSM through PC/SC, which is pcscd and its readers. With the
// tag pkcs11 it has [Open], which finds a card by its serial and reserves it for this process, and [List],
// which lists the readers and their cards. Without the tag it has only the types. It is for package
// drivers, through which other programs open cards. The part of its API that the module's testdata/api.txt
// lists is stable, and the rest may change.
//
// All calls of PC/SC are made in a helper process of the same program (hsm/helper), one for
// each card, because such a call cannot be cancelled and a driver may crash.
//
// Guaranteed: a [Card] only ever uses the card with its serial. At most the current command
// fails when a command is not answered in time, a card is pulled and put back (even in another
// reader), another program resets the card, pcscd is restarted, or a helper dies. The next
// command finds the card again.
//
// Not guaranteed: what an unanswered command did. Nothing was tested with hardware: see
// ../smartcard/DESIGN.md.
//
//	card, err := pcsc.Open(ctx, pcsc.Options{Serial: "DENK0100000"})
//	device, err := smartcard.Open(ctx, card, smartcard.Options{})
package pcsc

import "bytes"

// Reader is a card reader with its card.
type Reader struct {
	Name         string
	Occupied     bool   // a card is in it
	ATR          []byte // the card's answer to reset; nil if the card has no power and was not asked
	SmartCardHSM bool   // the card answered as a SmartCard-HSM
	Serial       string // of a SmartCard-HSM
	// Err is the reason why the card was not asked: hsm.ErrInUse, ErrSilent or another *Error.
	// For a card that is no SmartCard-HSM, it is hsm.ErrUnsupported.
	Err error
}

// LooksRight reports whether the card's ATR is that of a SmartCard-HSM: its historical bytes
// contain "THSM1". It does not identify the card. If another program uses a card, nothing else
// is known about it.
func (r Reader) LooksRight() bool { return isHSMATR(r.ATR) }

func isHSMATR(atr []byte) bool { return bytes.Contains(atr, []byte("THSM1")) }
