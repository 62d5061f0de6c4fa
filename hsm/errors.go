package hsm

import (
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Reasons why a device operation failed, for callers to act on. Test with errors.Is; drivers
// return them inside an *[Error].
var (
	ErrNotLoggedIn    = errors.New("not logged in")
	ErrPINBlocked     = errors.New("PIN is blocked: unblock it with the SO-PIN")
	ErrSOPINBlocked   = error(soPINBlockedError{})                   // also an ErrPINBlocked
	ErrBadPINFormat   = errors.New("PIN has a wrong length or form") // the detail says which is right
	ErrNotInitialised = errors.New("device is not initialised")
	ErrSharesMissing  = errors.New("DKEK is incomplete: shares are missing")
	ErrTooManyShares  = errors.New("DKEK is complete: no more shares are taken")
	ErrNoBackup       = errors.New("device was initialised without DKEK shares: its keys cannot leave it")
	ErrNoKey          = errors.New("no key in this slot")
	ErrSlotUsed       = errors.New("slot holds a key already")
	ErrBadSlot        = errors.New("no such slot")
	ErrFull           = errors.New("device is full")
	ErrUnsupported    = errors.New("device cannot do this")
	ErrWrapsNothing   = error(wrapsNothingError{}) // also an ErrUnsupported; initialising does not help
	ErrWrongState     = errors.New("device does not allow this in its current state")
	ErrWrongDKEK      = errors.New("blob was wrapped under another DKEK")
	ErrBadBlob        = errors.New("blob is damaged")
	ErrBadInput       = errors.New("input does not fit the key or scheme")
	ErrTooLarge       = errors.New("input is too large for the device")
	ErrDecryption     = errors.New("decryption failed")
	ErrGone           = errors.New("device is gone")
	ErrInUse          = errors.New("device is in use by another process")
	ErrOwnSeal        = errors.New("device has a seal source of its own")
	ErrStorage        = errors.New("device storage failed")
	// ErrNoSecret means that the device cannot be opened because a secret that it needs is not
	// available. It may become available later.
	ErrNoSecret = errors.New("a secret of the device is missing")
)

// Error is a failed operation of a device with a known outcome: nothing was done.
type Error struct {
	Op     string // "sign", "unwrap"
	Device string // kind and serial: "soft DKEY00000012"
	Err    error  // one of the errors above, a *PINError, or both
	Detail string // for people; never a secret
}

func (e *Error) Error() string {
	text := fmt.Sprintf("hsm: %s: %s: %v", e.Op, e.Device, e.Err)
	if e.Detail != "" {
		text += ": " + e.Detail
	}
	return text
}

func (e *Error) Unwrap() error { return e.Err }

// PINError means that the device rejected a PIN. It has the number of tries left.
type PINError struct {
	SO   bool // the SO-PIN, not the user PIN
	Left int  // -1: unknown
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

// Is makes a rejection that used up the last try also an ErrPINBlocked and, for the SO-PIN, an
// ErrSOPINBlocked.
func (e *PINError) Is(target error) bool {
	return e.Left == 0 && (target == ErrPINBlocked || e.SO && target == ErrSOPINBlocked)
}

// ClashError means that a device cannot hold a key as long as it holds the one in Slot. In a YubiHSM,
// a key has the same object number as in the device that made it, and another key may have it too.
type ClashError struct{ Slot Slot }

func (e *ClashError) Error() string {
	return fmt.Sprintf("the key in slot %d has the same object number", e.Slot)
}

// wrapsNothingError is the type of ErrWrapsNothing.
type wrapsNothingError struct{}

func (wrapsNothingError) Error() string {
	return "device wraps no keys: the keys on it can be used, but it can make none for a cluster; " +
		"a SmartCard-HSM or Nitrokey HSM is opened as smartcard-hsm:, not as pkcs11:"
}

func (wrapsNothingError) Is(target error) bool { return target == ErrUnsupported }

// soPINBlockedError is the type of ErrSOPINBlocked.
type soPINBlockedError struct{}

func (soPINBlockedError) Error() string {
	return "SO-PIN is blocked for good: this device cannot be initialised or unblocked any more"
}

func (soPINBlockedError) Is(target error) bool { return target == ErrPINBlocked }
