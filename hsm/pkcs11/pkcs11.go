// Package pkcs11 drives PKCS#11 tokens through their vendors' modules. With the tag pkcs11 it has [Open];
// without the tag it has the types only. A token must wrap keys according to RFC 5649, under a key that
// its host gives it. This package is for package drivers, through which other programs open tokens. The
// part of its API that the module's testdata/api.txt lists is stable, and the rest may change.
//
// The module runs in a helper process of the same program (hsm/helper), one for each token,
// because a call into a module cannot be cancelled and may crash. Each call of hsm.Device is
// one request to the helper.
//
// Guaranteed: if the token does not answer in time, if the module crashes, or if the token is pulled and
// put back, at most the current calls fail. The next call finds the token again and logs in with the last
// accepted PIN. A rejected PIN is never sent again, and the driver never spends the last try by itself. A
// token is wiped only after a trial has shown that it can hold a DKEK (device key encryption key). Keys
// that are made here leave the token only under the key derived from the DKEK.
//
// Not guaranteed: what an unanswered call did; that the token protects its keys from somebody
// who has its PIN, see [Device.Weakness]. Only software tokens were tested.
//
//	device, err := pkcs11.Open(ctx, pkcs11.Options{Module: "/usr/lib/softhsm/libsofthsm2.so", Serial: "b3e41fa75a856e57"})
//	err = device.Login(ctx, pin)
//	object, err := device.Generate(ctx, 1, hsm.ECDSAP256, hsm.Attributes{Label: "tables"})
package pkcs11

import (
	"errors"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
)

// Kind is the Info.Kind of these devices.
const Kind = "pkcs11"

// Options selects a token and says how to use it. An empty field matches any token. Open fails
// if two tokens match. After Open, the device finds its token by its serial.
type Options struct {
	// Module is the path of the vendor's shared library.
	Module string
	// What the token reports, without trailing spaces. A token without a serial has LABEL@SLOT
	// instead.
	Serial, Token, Manufacturer, Model string
	// SlotID is the number that the module gives to the token's slot. It may change at each
	// start. Nil matches any slot.
	SlotID *uint
	// Timeout is how long one call may take; 0 is DefaultTimeout. A call that makes a key or
	// wipes the token may take LongTimeout, or Timeout if that is longer. Listing the keys may take five times Timeout.
	Timeout time.Duration
	// Slots is how many keys of this host the token may hold, if they fit; 0 or more than
	// MaxSlots is MaxSlots.
	Slots int
	// Types are the key types that were restored from a backup during an enrolment. Nil: the
	// driver decides by the token's mechanisms, and tries the less common curves when it opens the token.
	Types []hsm.KeyType
	// UntriedCurves offers P-192, the Brainpool curves and secp256k1 without that trial, which fails in a token that
	// generates keys only after a login. It is for callers that test each type themselves. Types overrides it.
	UntriedCurves bool
	// Initialised is for a token that its owner has initialised with the vendor's tool and keeps.
	// Initialise then deletes only what this package has put there, and logs in with InitOptions.PIN.
	// The SO-PIN is used only to unblock the PIN. Keys of other programs are not shown.
	Initialised bool
	// Environment names more variables of this process that the module may read, in addition to
	// those that vendors document.
	Environment []string
}

// MaxSlots limits how many keys of this host a token holds: a list of that many fits a frame.
const MaxSlots = 1024

const (
	// DefaultTimeout is for one call. A healthy token answers within a second.
	DefaultTimeout = 20 * time.Second
	// LongTimeout is for a call in which a token searches for primes, which can take any time.
	LongTimeout = 10 * time.Minute
)

var (
	// ErrModule means that the vendor's module cannot be loaded or initialised.
	ErrModule = errors.New("the PKCS#11 module does not work")
	// ErrAmbiguous means that more than one token matches the Options.
	ErrAmbiguous = errors.New("more than one token fits")
	// ErrNoSerial means that the token has no serial and was never initialised, not even with its
	// vendor's tool. So it could not be found again.
	ErrNoSerial = errors.New("the token has no serial yet")
	// ErrSilent means that the token did not answer in time. Its helper was killed.
	ErrSilent = errors.New("the token does not answer")
)

// Found is a token that a module lists, as the token describes itself.
type Found struct {
	Slot         uint   `json:"slot"`
	Serial       string `json:"serial"` // LABEL@SLOT if it has none; empty: it was never initialised
	Token        string `json:"token"`  // its label
	Manufacturer string `json:"manufacturer"`
	Model        string `json:"model"`
	// PIN is the state of its user PIN, SOPIN that of its SO-PIN.
	PIN   PINState `json:"pin"`
	SOPIN PINState `json:"so_pin"`
	// WrapsNothing means that no key can be made there, see hsm.ErrWrapsNothing.
	WrapsNothing bool `json:"wraps_nothing,omitempty"`
	// Why is the error if the token did not describe itself, else empty.
	Why string `json:"why,omitempty"`
}

// PINState is what a token's flags say about a PIN.
type PINState string

const (
	PINMissing PINState = "not set"
	PINFine    PINState = "set"
	PINLow     PINState = "wrong last time"
	PINLast    PINState = "one try left"
	PINLocked  PINState = "locked"
)
