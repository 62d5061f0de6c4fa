// Package smartcard is the driver for the SmartCard-HSM and Nitrokey HSM. It sends the card's native commands
// over any transport that implements [Card]. The card combines the shares of the DKEK (device key encryption key),
// which are imported one by one. This package is for package drivers and for nodectl. Its API may change in any
// release. Other programs open devices with package drivers, whose URIs are stable.
//
// A card can host several applications, and commands go to the one that was selected last. Selecting an application
// ends any login. Start with [Open], which selects the SmartCard-HSM application and identifies the card. It returns a
// [Device], which implements [hsm.Device].
//
// The driver guarantees the following:
//
//   - No command is longer than the card's buffer.
//   - If the card was reset, or another program selected an application on it, the driver selects its
//     application and logs in again automatically. It retries the affected command once.
//   - If the card rejects a PIN during an automatic login, the Device does not send that PIN again unless it
//     later sets the same PIN itself. An automatic login never uses the last try.
//   - A public key that Generate or Unwrap returns has been verified with a signature of its private key.
//
// List reads public keys from the card's files, and does not verify that they match the private keys. A key that
// another program created may not permit wrapping. The Card is responsible for interrupting a call when the card does
// not respond. DESIGN.md lists the assumptions that are untested on hardware.
//
//	device, err := smartcard.Open(ctx, card, smartcard.Options{})
//	err = device.Login(ctx, pin)
//	object, err := device.Generate(ctx, 1, hsm.ECDSAP256, hsm.Attributes{Label: "tables"})
package smartcard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// Card is the transport to one card. Transmit is called by one goroutine at a time.
type Card interface {
	// Transmit sends one command APDU (application protocol data unit, ISO 7816-4) and returns the response, which
	// consists of data and a two-byte status word. The caller owns the response. It wipes command after the call, so
	// Transmit must not retain it.
	//
	// [ErrReset] means that the card lost its state and the command was not sent. After any other error, the outcome
	// is unknown. Transmit returns when ctx is done. The card may then still be executing the command, and the next
	// Transmit waits for it to finish.
	Transmit(ctx context.Context, command []byte) ([]byte, error)

	// Close releases the card. It may be called during a Transmit, which then returns an error.
	Close() error
}

// ErrReset is returned by a [Card] that did not send a command because the card had been reset, by another program
// or by a loss of power.
var ErrReset = errors.New("smartcard: the card was reset")

// Options configures the driver for a card and its reader. The zero value is suitable for USB devices.
type Options struct {
	// Types lists the key types to support, out of [AllTypes]. Normally these are the types that passed the card's
	// enrolment, which tests that the card can restore keys from a backup (see package enrol). If Types is nil,
	// [DefaultTypes] is used.
	Types []hsm.KeyType
	// Buffer is the maximum command size in bytes that both card and reader accept, from 261 to 65,535.
	// If it is zero, [DefaultBuffer] is used.
	Buffer int
	// Answer is the maximum response size in bytes, including the status word, that the reader can transfer. Zero
	// means that the reader has no limit. The minimum is 258, which disables extended-length APDUs.
	Answer int
	// Chains enables command chaining, which sends a long command as a series of short ones. The SmartCard-HSM is
	// not documented to support it. Without Chains, a command that is too long fails with [hsm.ErrTooLarge].
	Chains bool
}

// normalise fills in the defaults and validates the options.
func (o *Options) normalise() error {
	if o.Buffer == 0 {
		o.Buffer = DefaultBuffer
	}
	if o.Answer == 0 {
		o.Answer = maxResponse + statusSize
	}
	if o.Types == nil {
		o.Types = DefaultTypes()
	}
	for _, t := range o.Types {
		if err := checkKeyType(t); err != nil {
			return err
		}
	}
	switch {
	case o.Buffer < ShortCommand || o.Buffer > 65535:
		return fmt.Errorf("invalid command size limit %d: must be between %d and 65535 bytes", o.Buffer, ShortCommand)
	case o.Answer < ShortAnswer:
		return fmt.Errorf("invalid response size limit %d: must be at least %d bytes", o.Answer, ShortAnswer)
	}
	return nil
}

// shortLengthsOnly reports whether extended-length APDUs are disabled.
func (o *Options) shortLengthsOnly() bool { return o.Answer == ShortAnswer }

// DefaultTypes returns the key types that a card may generate before it is enrolled. The vendor's firmware is
// reported to support them, and they are tested with an emulated card. RSA-4096 is excluded because real cards have
// failed to unwrap it.
func DefaultTypes() []hsm.KeyType {
	return []hsm.KeyType{
		hsm.RSA1024, hsm.RSA2048, hsm.RSA3072,
		hsm.ECDSAP224, hsm.ECDSAP256, hsm.ECDSAP384, hsm.ECDSAP521,
		hsm.AES128, hsm.AES192, hsm.AES256,
	}
}

// AllTypes returns every key type that the driver can request from a card. An enrolment may test any of them.
func AllTypes() []hsm.KeyType {
	types := DefaultTypes()
	for _, t := range hsm.KeyTypes() {
		if checkKeyType(t) == nil && !slices.Contains(types, t) {
			types = append(types, t)
		}
	}
	return types
}

// Device is an open card. It implements [hsm.Device]. Concurrent calls are serialised.
type Device struct {
	card      Card
	options   Options
	lock      chan struct{} // a semaphore, held by the call that is using the card
	closeCard func() error  // calls card.Close at most once

	firmwareAtOpen string // the firmware version when the card was opened

	// The remaining fields are guarded by lock.
	closed        bool
	needsReselect bool // the card's state is unknown, so the application must be selected again
	identity
	dkekComplete bool // the card is known to have all DKEK shares; reset by restoreSession, Initialise and ClearDKEK
	keyCache     map[hsm.Slot]hsm.Object
	memory       memory
	// Some cards overwrite a key's description, the file with its label, when they create the key. The driver therefore
	// first copies the description to a second file, the journal (see journal.go).
	preservesDescription map[byte]bool // true for each instruction that was seen to leave the description intact
	mayHaveJournal       bool          // this Device may have left a journal in the card
	pins                 pinState
}

var (
	_ hsm.Device       = (*Device)(nil)
	_ hsm.SOPINChanger = (*Device)(nil)
	_ hsm.Peeker       = (*Device)(nil)
	_ hsm.PINRules     = (*Device)(nil)
)

// Open selects the SmartCard-HSM application on card and reads the card's identity. If Open fails, the caller must
// close card. Otherwise [Device.Close] closes it.
func Open(ctx context.Context, card Card, options Options) (*Device, error) {
	if err := options.normalise(); err != nil {
		return nil, fmt.Errorf("smartcard: open: %w", err)
	}
	d := &Device{
		card: card, options: options, lock: make(chan struct{}, 1), closeCard: sync.OnceValue(card.Close),
		keyCache: map[hsm.Slot]hsm.Object{}, preservesDescription: map[byte]bool{}, pins: newPINState(),
	}
	var err error
	if d.identity, err = d.identify(ctx); err != nil {
		return nil, err
	}
	d.firmwareAtOpen = d.version
	return d, nil
}

// begin acquires exclusive access to the card. On success, the caller must call done to release it.
// Here and throughout the package, op names the operation for error messages.
func (d *Device) begin(ctx context.Context, op string) (done func(), err error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	select {
	case d.lock <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if d.closed {
		<-d.lock
		return nil, d.fail(op, hsm.ErrGone, "")
	}
	return func() { <-d.lock }, nil
}

// beginLoggedIn is like begin, but fails unless the Device is logged in.
func (d *Device) beginLoggedIn(ctx context.Context, op string) (done func(), err error) {
	done, err = d.begin(ctx, op)
	if err != nil {
		return nil, err
	}
	// The Device retains the user PIN for as long as it is logged in, so that it can log in again after a reset.
	if d.pins.retained == nil {
		err := d.diagnoseMissingLogin(ctx, op)
		done()
		return nil, err
	}
	return done, nil
}

// diagnoseMissingLogin returns the error for a Device that is not logged in. It queries the state of the user PIN to
// distinguish a blank card from one that only needs a login. The result is never nil.
func (d *Device) diagnoseMissingLogin(ctx context.Context, op string) error {
	_, word, err := d.sendWithRetry(ctx, op, pinQuery(userPIN))
	if err != nil {
		return err
	}
	blank, err := d.hasNoPIN(ctx, op, word, d.sendWithRetry)
	switch {
	case err != nil:
		return err
	case blank:
		return d.fail(op, hsm.ErrNotInitialised, "")
	}
	return d.fail(op, hsm.ErrNotLoggedIn, "")
}

// Capabilities returns the card's key types and limits, which depend on its firmware and on the [Options].
func (d *Device) Capabilities() hsm.Capabilities {
	c := CapabilitiesOf(d.firmwareAtOpen, d.options.Types)
	// The input of an AES-CMAC must fit in one command, so the command size can lower its maximum length, MaxCMAC.
	switch {
	case d.options.Chains: // the command size does not limit the input
	case d.options.shortLengthsOnly():
		c.MaxCMAC = maxShortData
	default:
		c.MaxCMAC = min(c.MaxCMAC, d.options.Buffer-commandOverhead)
	}
	return c
}

// Sync sends no command, because a card persists each change before it responds.
func (d *Device) Sync(ctx context.Context) error {
	done, err := d.begin(ctx, "sync")
	if err != nil {
		return err
	}
	done()
	return nil
}

// Close logs out, by selecting the application, and closes the card. The logout times out after a few seconds, and
// is skipped if the card's state is unknown. If another call is waiting for the card to respond, Close closes the
// card immediately, and that call fails.
func (d *Device) Close() error {
	select {
	case d.lock <- struct{}{}:
	default:
		d.closeCard() // interrupts the call that holds the lock
		d.lock <- struct{}{}
	}
	defer func() { <-d.lock }()
	if !d.closed && !d.needsReselect {
		// If the card does not respond, it stays logged in until it loses power.
		ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
		_, _, _ = d.exchange(ctx, selectApplication())
		cancel()
	}
	d.closed = true
	d.pins.dropLogin()
	return d.closeCard()
}

func (d *Device) name() string {
	if d.serial == "" {
		return "smartcard-hsm"
	}
	return "smartcard-hsm " + d.serial
}

// fail returns an *hsm.Error, which means that the operation was not performed. detail may be empty.
func (d *Device) fail(op string, cause error, detail string) error {
	return &hsm.Error{Op: op, Device: d.name(), Err: cause, Detail: detail}
}

// outcomeUnknown returns the error for an operation that may or may not have been performed.
func (d *Device) outcomeUnknown(op string, cause error) error {
	return fmt.Errorf("hsm: %s: %s: %w", op, d.name(), cause)
}

// wipe overwrites bytes that may contain a secret.
func wipe(b []byte) { secret.Wipe(b) }
