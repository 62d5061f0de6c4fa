// Package pkcs11 drives PKCS#11 tokens through their vendors' modules. With the tag pkcs11 it has [Open];
// without the tag it has the types only. A token must wrap keys according to RFC 5649, under a key that
// its host gives it. This package is for package drivers, through which other programs open tokens. The
// part of its API that the module's testdata/api.txt lists is stable, and the rest may change.
//
// Start with [Open], which returns a [Device]. [List] reports the tokens that a module offers.
//
//	options := pkcs11.Options{Module: "/usr/lib/softhsm/libsofthsm2.so", Serial: "b3e41fa75a856e57"}
//	device, err := pkcs11.Open(ctx, options)
//	err = device.Login(ctx, pin)
//	object, err := device.Generate(ctx, 1, hsm.ECDSAP256, hsm.Attributes{Label: "tables"})
//
// A module is a vendor's shared library. A call into it cannot be cancelled and may crash, so the module
// runs in a helper process (see package hsm/internal/helper), one for each token. The methods of Device send
// requests to that helper. The program that uses the Device is called the host.
//
// The driver provides these guarantees:
//
//   - If the token times out, the module crashes, or the token is removed and reinserted, at most the calls
//     in progress fail. The next call finds the token again and logs in with the last accepted PIN.
//   - Such an automatic login never resends a rejected PIN, and never spends the PIN's last try.
//   - A token is wiped only after a trial with temporary keys has shown that it can hold a DKEK (device key
//     encryption key), unless it has no user PIN yet or its previous initialisation was not completed.
//   - A key is generated only after a test key of its type has passed every operation and was restored.
//   - The driver exports keys only wrapped under a key that is derived from the DKEK.
//
// The outcome of a call that gets no response is unknown. A token may also fail to protect its keys from
// an attacker who has its PIN; see [Device.Weakness]. The driver has been tested only with software tokens.
package pkcs11

import (
	"errors"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
)

// Kind is the value of [hsm.Info.Kind] for a PKCS#11 token.
const Kind = "pkcs11"

// Options selects a token and configures the driver. An empty selector matches any token, and Open
// fails if more than one token matches. After Open, the device identifies its token by the serial.
type Options struct {
	// Module is the path of the vendor's shared library.
	Module string
	// Serial, Token (the label), Manufacturer and Model select the token that reports these values,
	// without trailing spaces. For a token that reports no serial, Serial has the form LABEL@SLOT.
	Serial, Token, Manufacturer, Model string
	// SlotID selects the token by its PKCS#11 slot ID, which may change each time the module starts.
	// Nil matches any slot.
	SlotID *uint

	// Timeout limits the duration of one call. Zero means DefaultTimeout. The module may take
	// LongTimeout, or Timeout if that is longer, to generate a key or to initialise the token. Listing or
	// inspecting the keys may take five times Timeout.
	Timeout time.Duration
	// Slots limits the number of keys that the host may store in the token, whose own capacity may be
	// lower. Zero, or a value above MaxSlots, means MaxSlots.
	Slots int
	// Types restricts the device to the key types that passed its enrolment. If Types is nil, the driver derives the
	// types from the token's mechanisms. In both cases it also tests them: see Device.Capabilities.
	Types []hsm.KeyType
	// DeferTests offers every type without a test, and tests a type only before a key is generated. It is for a scratch
	// token, which is opened for each use, while another node waits for a response.
	DeferTests bool
	// Initialised marks an owner-managed token: one that its owner has initialised with the vendor's tool,
	// and that must not be wiped. Initialise then logs in with InitOptions.PIN and deletes only the objects
	// that this package created. The security officer's PIN (SO-PIN) is sent only by UnblockPIN and
	// ChangeSOPIN. The keys of other programs are not listed.
	Initialised bool
	// Environment lists environment variables to pass on to the module, in addition to the vendors'
	// variables that the driver knows.
	Environment []string
}

// MaxSlots is the maximum number of keys that a host can store in a token. A list of that many keys
// fits in one response from the helper process.
const MaxSlots = 1024

const (
	// DefaultTimeout is the default time limit for one call. A healthy token responds within a second.
	DefaultTimeout = 20 * time.Second
	// LongTimeout is the time limit for slow calls, such as RSA key generation, whose search for primes
	// takes an unpredictable time.
	LongTimeout = 10 * time.Minute
)

var (
	// ErrModule means that the vendor's module cannot be loaded or initialised.
	ErrModule = errors.New("cannot load or initialise the PKCS#11 module")
	// ErrAmbiguous means that more than one token matches the Options.
	ErrAmbiguous = errors.New("more than one token matches")
	// ErrNoSerial means that the token has no serial and was never initialised, not even with its
	// vendor's tool. The driver would be unable to identify such a token when it reconnects.
	ErrNoSerial = errors.New("the token has no serial number because it was never initialised")
	// ErrSilent means that a call to the token timed out. The helper process has been killed.
	ErrSilent error = silentError{}
)

// silentError is the type of ErrSilent. Packages that do not import this driver recognise it by its Timeout method.
type silentError struct{}

func (silentError) Error() string { return "the token did not respond in time" }
func (silentError) Timeout() bool { return true }

// Found describes a token in the result of [List]. The values are those that the token reports.
type Found struct {
	Slot         uint   `json:"slot"`   // the PKCS#11 slot ID
	Serial       string `json:"serial"` // without a serial: LABEL@SLOT, or empty if never initialised
	Token        string `json:"token"`  // the token's label
	Manufacturer string `json:"manufacturer"`
	Model        string `json:"model"`
	// PIN and SOPIN are the states of the user's PIN and of the security officer's PIN.
	PIN   PINState `json:"pin"`
	SOPIN PINState `json:"so_pin"`
	// WrapsNothing reports that the token has no supported key wrapping mechanism, so the driver
	// generates no keys in it. See [hsm.ErrWrapsNothing].
	WrapsNothing bool `json:"wraps_nothing,omitempty"`
	// Why is the error message if the token could not be queried. The only other valid field is then Slot.
	Why string `json:"why,omitempty"`
}

// PINState is the state of a PIN, as reported in a token's flags.
type PINState string

// These are the possible states of a PIN.
const (
	PINMissing PINState = "not set"
	PINFine    PINState = "set"
	PINLow     PINState = "wrong last time"
	PINLast    PINState = "one try left"
	PINLocked  PINState = "locked"
)
