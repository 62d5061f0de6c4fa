// Package smartcard drives a SmartCard-HSM or Nitrokey HSM with its own commands, over any carrier of
// commands: see [Card]. The card combines the shares of the DKEK (device key encryption key), which are
// imported one by one. This package is for package drivers and for nodectl. Its API may change in any
// release. Other programs open devices with package drivers, whose URIs are stable.
//
// Start with [Open], which selects the application and identifies the card. It returns an
// hsm.Device, to be used like any other.
//
// Guaranteed:
//
//   - No command is longer than the card's buffer.
//   - If the card rejects a PIN during an automatic login, the PIN is never sent again. An
//     automatic login never spends the last try.
//   - If a card was reset, or another program selected it, the driver selects it again and logs
//     in again, once for each command.
//   - The public key that Generate and Unwrap return was proven by a signature of its private
//     half.
//
// Not guaranteed: that the public key in List, which comes from the card's files, belongs to
// the key; that a key can leave the card if another program chose its algorithm list; that
// calls end while the card is silent, which is the Card's part; anything about untested
// hardware, see DESIGN.md.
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

// Card carries commands to one card and is used by one goroutine at a time.
type Card interface {
	// Transmit sends one command APDU and returns the answer: data and a status word of two
	// bytes. [ErrReset] means that the card lost its state and the command was not sent. After
	// any other error the outcome is unknown. Transmit ends when ctx does. The command may
	// continue then, and the next Transmit waits for its end. The command is wiped after the
	// call and must not be kept. The caller owns the answer.
	Transmit(ctx context.Context, command []byte) ([]byte, error)
	// Close releases the card. It may be called while Transmit waits, which then ends with an
	// error.
	Close() error
}

// ErrReset is for a Card to return: the card was reset, by another program or by a loss of
// power, and the command was not sent.
var ErrReset = errors.New("smartcard: the card was reset")

// Options says how to drive a card. The zero value is right for USB devices.
type Options struct {
	// Types are the key types that were restored from a backup during an enrolment, out of
	// AllTypes; nil is DefaultTypes.
	Types []hsm.KeyType
	// ShortOnly is for readers that do not support extended lengths, with a card that takes
	// chains: long commands are sent in chains, and answers come in pieces.
	ShortOnly bool
	// Buffer is the longest command in bytes that card and reader take, 261 to 65,535; 0 is
	// DefaultBuffer.
	Buffer int
	// Answer is the longest answer in bytes, with its status word, that the reader carries, from
	// 258 on; 0 is no limit. With 258, no extended lengths are used.
	Answer int
	// Chains says that the card takes a long command as a chain of short ones. No source says that
	// a SmartCard-HSM does. Without it, a command that is too long is hsm.ErrTooLarge.
	Chains bool
}

// normalise sets what is missing, and refuses what does not fit a card.
func (o *Options) normalise() error {
	if o.ShortOnly {
		o.Answer, o.Chains = ShortAnswer, true
	}
	if o.Buffer == 0 {
		o.Buffer = DefaultBuffer
	}
	if o.Answer == 0 {
		o.Answer = maxResponse + 2
	}
	if o.Types == nil {
		o.Types = DefaultTypes()
	}
	for _, t := range o.Types {
		if _, err := generateParamsFor(t, ""); err != nil {
			return err
		}
	}
	switch {
	case o.Buffer < ShortCommand || o.Buffer > 65535:
		return fmt.Errorf("commands of %d bytes: %d to 65535", o.Buffer, ShortCommand)
	case o.Answer < ShortAnswer:
		return fmt.Errorf("answers of %d bytes: %d or more", o.Answer, ShortAnswer)
	}
	return nil
}

// shortLengthsOnly reports whether the reader supports no extended lengths.
func (o *Options) shortLengthsOnly() bool { return o.Answer == ShortAnswer }

// DefaultTypes are the key types that a card may make before an enrolment. The vendor's
// firmware is said to support them, and an emulated card has made them. RSA-4096 is not among
// them, since real cards have failed to unwrap it.
func DefaultTypes() []hsm.KeyType {
	return []hsm.KeyType{
		hsm.RSA1024, hsm.RSA2048, hsm.RSA3072,
		hsm.ECDSAP224, hsm.ECDSAP256, hsm.ECDSAP384, hsm.ECDSAP521,
		hsm.AES128, hsm.AES192, hsm.AES256,
	}
}

// AllTypes are the key types that an enrolment may try: all that a card can be asked to make.
func AllTypes() []hsm.KeyType {
	types := DefaultTypes()
	for _, t := range hsm.KeyTypes() {
		if _, err := generateParamsFor(t, ""); err == nil && !slices.Contains(types, t) {
			types = append(types, t)
		}
	}
	return types
}

// Device is an open card. It implements hsm.Device and runs one call at a time.
type Device struct {
	card      Card
	options   Options
	lock      chan struct{} // held by the call that talks to the card
	closeCard func() error  // closes the card, once

	firmware string // when the card was opened

	// Guarded by turn from here on.
	closed        bool
	needsReselect bool // the outcome of a command is unknown: select again first
	identity
	dkekComplete bool // the DKEK is known to be complete; unset when the card is selected again
	keyCache     map[hsm.Slot]hsm.Object
	memory       memory
	// keepsDescription has the instructions after which the card was seen to keep a key's description.
	keepsDescription map[byte]bool
	mayHaveJournal   bool // a journal may be in the card
	pins             pins
}

var (
	_ hsm.Device       = (*Device)(nil)
	_ hsm.SOPINChanger = (*Device)(nil)
	_ hsm.Peeker       = (*Device)(nil)
	_ hsm.PINRules     = (*Device)(nil)
)

// Open selects the application on a card and reads the card's identity. After an error the
// caller must close the card; otherwise the Device closes it.
func Open(ctx context.Context, card Card, options Options) (*Device, error) {
	if err := options.normalise(); err != nil {
		return nil, fmt.Errorf("smartcard: open: %w", err)
	}
	d := &Device{
		card: card, options: options, lock: make(chan struct{}, 1), closeCard: sync.OnceValue(card.Close),
		keyCache: map[hsm.Slot]hsm.Object{}, keepsDescription: map[byte]bool{}, pins: newPINs(),
	}
	var err error
	if d.identity, err = d.identify(ctx); err != nil {
		return nil, err
	}
	d.firmware = d.version
	return d, nil
}

// begin waits until no other call uses the card. The caller must call done.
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

// beginLoggedIn is begin for operations that need a login.
func (d *Device) beginLoggedIn(ctx context.Context, op string) (done func(), err error) {
	done, err = d.begin(ctx, op)
	if err != nil {
		return nil, err
	}
	if d.pins.user == nil {
		_, word, err := d.ask(ctx, op, verify(userPIN, nil))
		blank := false
		if err == nil {
			blank, err = d.hasNoPIN(ctx, op, word, d.ask)
		}
		done()
		switch {
		case err != nil:
			return nil, err
		case blank:
			return nil, d.fail(op, hsm.ErrNotInitialised, "")
		}
		return nil, d.fail(op, hsm.ErrNotLoggedIn, "")
	}
	return done, nil
}

// Capabilities says what the card can do.
func (d *Device) Capabilities() hsm.Capabilities {
	c := CapabilitiesOf(d.firmware, d.options.Types)
	switch {
	case d.options.Chains:
	case d.options.shortLengthsOnly():
		c.MaxCMAC = 255
	default:
		c.MaxCMAC = min(c.MaxCMAC, d.options.Buffer-commandOverhead)
	}
	return c
}

// Sync returns at once: a card stores before it answers.
func (d *Device) Sync(ctx context.Context) error {
	done, err := d.begin(ctx, "sync")
	if err != nil {
		return err
	}
	done()
	return nil
}

// Close logs out, by selecting the application, and closes the card. The card has a few seconds
// for the logout. If a call is waiting for the card, the card is closed at once and the call
// fails.
func (d *Device) Close() error {
	select {
	case d.lock <- struct{}{}:
	default:
		d.closeCard()
		d.lock <- struct{}{}
	}
	defer func() { <-d.lock }()
	if !d.closed && !d.needsReselect {
		// If the card does not answer, its login ends when it loses power.
		ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
		_, _, _ = d.exchange(ctx, selectApplication())
		cancel()
	}
	d.closed = true
	d.pins.forget()
	return d.closeCard()
}

func (d *Device) name() string {
	if d.serial == "" {
		return "smartcard-hsm"
	}
	return "smartcard-hsm " + d.serial
}

// fail returns the error for an operation that was not done.
func (d *Device) fail(op string, cause error, detail string) error {
	return &hsm.Error{Op: op, Device: d.name(), Err: cause, Detail: detail}
}

// outcomeUnknown returns the error for an operation whose outcome is unknown.
func (d *Device) outcomeUnknown(op string, cause error) error {
	return fmt.Errorf("hsm: %s: %s: %w", op, d.name(), cause)
}

// wipe overwrites bytes that may contain a secret.
func wipe(b []byte) { secret.Wipe(b) }
