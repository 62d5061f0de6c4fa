package hsm

import (
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// These errors are the causes of a failed device operation that callers can act on. Drivers wrap
// them in an *[Error], so test for them with [errors.Is].
var (
	ErrNotLoggedIn    = errors.New("not logged in")
	ErrPINBlocked     = errors.New("PIN is blocked: unblock it with the SO-PIN")
	ErrSOPINBlocked   = error(soPINBlockedError{})                 // also matches ErrPINBlocked
	ErrBadPINFormat   = errors.New("invalid PIN length or format") // the detail describes the valid format
	ErrNotInitialised = errors.New("device is not initialised")
	ErrSharesMissing  = errors.New("DKEK is incomplete: shares are missing")
	ErrTooManyShares  = errors.New("DKEK is already complete: the device accepts no more shares")
	ErrNoBackup       = errors.New("device was initialised without DKEK shares: its keys cannot be backed up")
	ErrNoKey          = errors.New("no key in this slot")
	ErrSlotUsed       = errors.New("slot already holds a key")
	ErrBadSlot        = errors.New("no such slot")
	ErrFull           = errors.New("device is full")
	ErrUnsupported    = errors.New("device cannot do this")
	ErrWrapsNothing   = error(wrapsNothingError{}) // also matches ErrUnsupported; initialising does not help
	ErrWrongState     = errors.New("device does not allow this in its current state")
	ErrWrongDKEK      = errors.New("blob was wrapped under another DKEK")
	ErrBadBlob        = errors.New("blob is damaged")
	ErrBadInput       = errors.New("invalid input for this key or scheme")
	ErrTooLarge       = errors.New("input is too large for the device")
	ErrDecryption     = errors.New("decryption failed")
	ErrGone           = errors.New("device is gone")
	ErrInUse          = errors.New(phrase.DeviceInUse)
	ErrOwnSeal        = errors.New("device has its own seal-source") // see Token.Reseal
	ErrStorage        = errors.New(phrase.DeviceStorage)
	// ErrNoSecret means that the device cannot be opened because a secret that it needs is not
	// available. It may become available later.
	ErrNoSecret = errors.New("a secret required to open the device is missing")
)

// Error describes a failed device operation whose outcome is known: the operation was not performed.
type Error struct {
	Op     string // the operation, such as "sign" or "unwrap"
	Device string // the device's kind and serial number, such as "soft DKEY00000012"
	Err    error  // the cause, such as one of this package's Err values, a *PINError, or both
	Detail string // a human-readable explanation, which never contains a secret
}

func (e *Error) Error() string {
	text := fmt.Sprintf("hsm: %s: %s: %v", e.Op, e.Device, e.Err)
	if e.Detail != "" {
		text += ": " + e.Detail
	}
	return text
}

func (e *Error) Unwrap() error { return e.Err }

// PINError means that the device rejected a wrong PIN.
type PINError struct {
	SO   bool // true for the SO-PIN, false for the user PIN
	Left int  // the remaining tries, or -1 if unknown
}

func (e *PINError) Error() string {
	name := "PIN"
	if e.SO {
		name = "SO-PIN"
	}
	if e.Left < 0 {
		return "wrong " + name
	}
	return fmt.Sprintf("wrong %s: %s left", name, words.Count(e.Left, "try", "tries"))
}

// Is reports whether e matches target. If no tries are left, e matches [ErrPINBlocked] and, for the
// SO-PIN, also [ErrSOPINBlocked].
func (e *PINError) Is(target error) bool {
	return e.Left == 0 && (target == ErrPINBlocked || (e.SO && target == ErrSOPINBlocked))
}

// ClashError means that a key cannot be imported because it conflicts with the key in Slot. In a YubiHSM,
// a key retains the object number from the device that generated it, so two keys can have the same number.
type ClashError struct{ Slot Slot }

func (e *ClashError) Error() string {
	return fmt.Sprintf("the key in slot %d has the same object number", e.Slot)
}

// wrapsNothingError is the type of [ErrWrapsNothing], which means that a device cannot wrap keys.
type wrapsNothingError struct{}

func (wrapsNothingError) Error() string {
	return "device wraps no keys: the keys on it can be used, but it can make none for a cluster " +
		"(see docs/reference/devices.md#which-tokens-work)"
}

func (wrapsNothingError) Is(target error) bool { return target == ErrUnsupported }

// soPINBlockedError is the type of [ErrSOPINBlocked].
type soPINBlockedError struct{}

func (soPINBlockedError) Error() string {
	return "SO-PIN is blocked for good: this device cannot be initialised or unblocked any more"
}

func (soPINBlockedError) Is(target error) bool { return target == ErrPINBlocked }
