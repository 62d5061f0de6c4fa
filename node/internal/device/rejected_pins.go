package device

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// maxPINAttempts limits the number of attempts in the file; the oldest are dropped. The limit is
	// generous, since a card blocks a PIN after at most 15 consecutive wrong tries, and unblocking
	// the user PIN clears its attempts.
	maxPINAttempts = 64

	// triesNotReported stands for the number of remaining tries if the device does not report it.
	triesNotReported = -1
)

// PINKind distinguishes the user PIN from the SO-PIN (security officer's PIN).
type PINKind string

// The kinds of PIN. These values are stored in the file.
const (
	UserPINKind PINKind = "user"
	SOPINKind   PINKind = "so"
)

// RejectedPINs is the persistent record of the PINs that must not be sent to a device again.
//
// A device blocks a PIN after a few wrong tries. A node with a wrong PIN in its configuration would
// soon use them all, because it logs in automatically, even after a restart.
// [RejectedPINs.SendIfSafe] therefore records each attempt on disk before it sends the PIN, and
// removes the record once it is clear that the device did not reject the PIN.
//
// PINs are stored as HMACs, so that someone who steals the disk cannot test guesses against them without
// the node's seal secret, the secret under which the node encrypts (seals) sensitive data on disk. The
// HMAC key is random and is stored, sealed, in the same file. The HMACs therefore remain valid when the
// seal secret is replaced.
type RejectedPINs struct {
	node *local.Node

	mu        sync.Mutex    // protects the following fields
	loaded    bool          // whether the file has been read
	hmacKey   *secret.Bytes // nil until it is read from the file or generated
	sealedKey []byte        // hmacKey in sealed form
	attempts  []pinAttempt  // oldest first
}

// A pinAttempt records that a PIN was, or is about to be, sent to a device. The file and the error
// messages call it a mark.
type pinAttempt struct {
	Kind   PINKind `json:"kind"`
	Serial string  `json:"serial"` // serial number of the device
	Hash   string  `json:"hash"`   // HMAC of the PIN in hexadecimal; see newAttempt

	// Rejected is true if the PIN counts as wrong. It is false if the outcome is unknown, for example
	// because the process crashed before the device responded.
	Rejected bool `json:"rejected"`

	// TriesLeft is the number of tries that remained before the attempt, or triesNotReported. It is
	// meaningful only if Rejected is false.
	TriesLeft int `json:"left"`

	// lastPINCorrect is true if the device reported, before the attempt, that it had seen no wrong PIN
	// since the last correct one. Some devices report this instead of a count. It is not persisted.
	lastPINCorrect bool
}

func newRejectedPINs(n *local.Node) *RejectedPINs { return &RejectedPINs{node: n} }

// newAttempt returns an attempt for the given PIN and device, without recording it. Its hash is the
// HMAC-SHA-256 of kind, serial and pin, separated by zero bytes.
func (r *RejectedPINs) newAttempt(kind PINKind, serial string, pin *hsm.Secret) (pinAttempt, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.loadLocked(); err != nil {
		return pinAttempt{}, err
	}
	if err := r.ensureKeyLocked(); err != nil {
		return pinAttempt{}, err
	}
	var sum []byte
	r.hmacKey.With(func(key []byte) {
		mac := hmac.New(sha256.New, key)
		mac.Write([]byte(string(kind) + "\x00" + serial + "\x00"))
		pin.With(func(p []byte) { mac.Write(p) })
		sum = mac.Sum(nil)
	})
	return pinAttempt{Kind: kind, Serial: serial, Hash: hex.EncodeToString(sum)}, nil
}

// samePIN reports whether both attempts are for the same PIN, kind and device.
func (a pinAttempt) samePIN(other pinAttempt) bool {
	return a.Kind == other.Kind && a.Serial == other.Serial && a.Hash == other.Hash
}

// SendIfSafe calls send, which must send pin to device. It refuses to call send if the PIN is recorded
// as rejected, if an earlier attempt with an unknown outcome may have used a try, or if the device
// reports fewer than two remaining tries.
//
// The attempt is written to disk first, so that a wrong PIN is not sent twice even if the node
// crashes before the device responds. An SO-PIN that the device cannot reject is neither checked nor
// recorded; see [cannotRejectSOPIN].
func (r *RejectedPINs) SendIfSafe(
	ctx context.Context, device hsm.Device, kind PINKind, pin *hsm.Secret, send func() error,
) error {
	attempt, err := r.checkMaySend(ctx, device, kind, pin)
	if err != nil {
		return err
	}
	if attempt == (pinAttempt{}) {
		return send() // the device cannot reject this PIN
	}
	err = r.recordPending(attempt)
	if kind == UserPINKind && datadir.IsDiskFull(err) && hasAllUserTries(ctx, device) {
		// A full disk must not stop the keys. The device's own counter serves as the record instead: if the
		// PIN is wrong, a try is missing at the next start.
		err = nil
	}
	if err != nil {
		return fmt.Errorf("the PIN was not sent to the device, because the attempt could not be recorded: %w", err)
	}
	err = send()
	var wrongPINErr *hsm.PINError
	var hsmErr *hsm.Error
	switch {
	case errors.As(err, &wrongPINErr):
		saveErr := r.recordRejected(attempt)
		return errors.Join(err, saveErr)
	case err == nil || errors.As(err, &hsmErr):
		// The PIN was accepted, or cost no try: an hsm.Error guarantees that the call had no effect.
		saveErr := r.removeAttempt(attempt)
		return errors.Join(err, saveErr)
	}
	return err // the outcome is unknown, so the attempt remains on record
}

// hasAllUserTries reports whether device shows no wrong user PIN since the last correct one. A card does not report
// its maximum, so three tries, the usual number, count as all.
func hasAllUserTries(ctx context.Context, device hsm.Device) bool {
	tries, err := device.Tries(ctx)
	return err == nil && (tries.UserRight || tries.User >= max(tries.UserMax, 3))
}

// cannotRejectSOPIN reports whether the device that info describes is blank and will not verify soPIN.
//
// Most blank devices have no SO-PIN yet, and accept any as their new one. A PKCS #11 token, however, is
// also reported as blank if it has an SO-PIN but no user PIN. A wrong SO-PIN may then cost a try.
//
// An empty soPIN never costs a try on a blank device. It is the placeholder for a token that needs no
// SO-PIN, and is not sent.
func cannotRejectSOPIN(info hsm.Info, soPIN *hsm.Secret) bool {
	if info.State != hsm.Blank {
		return false
	}
	return !devicekind.Named(info.Kind).ChecksSOPINWhenBlank || soPIN.Len() == 0
}

// checkMaySend returns an error if pin must not be sent to device. Otherwise it returns the attempt
// to record before sending. The attempt is zero for an SO-PIN that the device cannot reject.
func (r *RejectedPINs) checkMaySend(
	ctx context.Context, device hsm.Device, kind PINKind, pin *hsm.Secret,
) (pinAttempt, error) {
	info, err := device.Info(ctx)
	if err != nil {
		return pinAttempt{}, err
	}
	if kind == SOPINKind && cannotRejectSOPIN(info, pin) {
		return pinAttempt{}, nil
	}
	triesLeft, lastPINCorrect, err := readPINTries(ctx, device, kind)
	if err != nil {
		return pinAttempt{}, err
	}
	attempt, err := r.newAttempt(kind, info.Serial, pin)
	if err != nil {
		return pinAttempt{}, err
	}
	attempt.TriesLeft, attempt.lastPINCorrect = triesLeft, lastPINCorrect

	rejectedErr, lastTryErr, blockedErr := ErrPINRejected, ErrPINLastTry, hsm.ErrPINBlocked
	if kind == SOPINKind {
		rejectedErr, lastTryErr, blockedErr = ErrSOPINRejected, ErrSOPINLastTry, hsm.ErrSOPINBlocked
	}
	refused, err := r.mustNotResend(attempt)
	switch {
	case err != nil:
		return pinAttempt{}, err
	case refused:
		return pinAttempt{}, rejectedErr
	case triesLeft == 0:
		return pinAttempt{}, blockedErr
	case triesLeft == 1:
		return pinAttempt{}, lastTryErr
	}
	return attempt, nil
}

// readPINTries returns the values for [pinAttempt.TriesLeft] and [pinAttempt.lastPINCorrect]. If the
// device does not provide them, it returns triesNotReported and false.
//
// It fails if the device is gone or ctx is done. An attempt would then fail with an unknown outcome, and
// without a count to compare, the PIN could never be sent again.
func readPINTries(
	ctx context.Context, device hsm.Device, kind PINKind,
) (triesLeft int, lastPINCorrect bool, err error) {
	tries, err := device.Tries(ctx)
	switch {
	case errors.Is(err, hsm.ErrGone), isContextError(err):
		return 0, false, err
	case err != nil:
		return triesNotReported, false, nil
	case kind == SOPINKind:
		return tries.SO, tries.SORight, nil
	}
	return tries.User, tries.UserRight, nil
}

// mustNotResend reports whether an earlier attempt with the same PIN rules out this one. It does if
// the earlier attempt was rejected.
//
// If the earlier outcome is unknown, the PIN may be sent again only if the device shows that no try was
// used. Either the device reports no wrong PIN since the last correct one, or its count of remaining
// tries has not fallen.
func (r *RejectedPINs) mustNotResend(attempt pinAttempt) (bool, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.loadLocked(); err != nil {
		return false, err
	}
	i := slices.IndexFunc(r.attempts, attempt.samePIN)
	if i < 0 {
		return false, nil
	}
	earlier := r.attempts[i]
	if earlier.Rejected {
		return true, nil
	}
	if attempt.lastPINCorrect {
		return false, nil
	}
	// If either count is triesNotReported (-1), assume that a try was used.
	mayHaveUsedTry := earlier.TriesLeft < 0 || attempt.TriesLeft < earlier.TriesLeft
	return mayHaveUsedTry, nil
}

// wasRejected reports whether pin is recorded as rejected by the device with the given serial
// number. An attempt with an unknown outcome does not count.
func (r *RejectedPINs) wasRejected(kind PINKind, serial string, pin *hsm.Secret) (bool, error) {
	attempt, err := r.newAttempt(kind, serial, pin)
	if err != nil {
		return false, err
	}
	attempt.lastPINCorrect = true // makes mustNotResend ignore an unknown outcome
	return r.mustNotResend(attempt)
}

// recordPending records an attempt whose PIN is about to be sent.
//
// An earlier attempt with a different PIN may still have an unknown outcome. The device's count of tries
// is the only evidence of that outcome, and the new attempt may reset the count. To be safe,
// recordPending therefore marks all other recorded PINs of the same kind and device as rejected.
func (r *RejectedPINs) recordPending(attempt pinAttempt) error {
	r.mu.Lock()
	for i := range r.attempts {
		other := &r.attempts[i]
		if other.Kind == attempt.Kind && other.Serial == attempt.Serial && !other.samePIN(attempt) {
			other.Rejected = true
		}
	}
	r.mu.Unlock()
	return r.putAttempt(attempt)
}

// recordRejected records the attempt's PIN as rejected.
func (r *RejectedPINs) recordRejected(attempt pinAttempt) error {
	attempt.Rejected = true
	return r.putAttempt(attempt)
}

// recordReplacedUserPIN records oldPIN, the previous user PIN of the given device, as rejected.
func (r *RejectedPINs) recordReplacedUserPIN(serial string, oldPIN *hsm.Secret) error {
	attempt, err := r.newAttempt(UserPINKind, serial, oldPIN)
	if err != nil {
		return err
	}
	return r.recordRejected(attempt)
}

// ClearUserPIN removes any record of pin as a user PIN of the given device. Call it after setting
// the device's PIN to pin, which makes an earlier rejection obsolete.
func (r *RejectedPINs) ClearUserPIN(serial string, pin *hsm.Secret) error {
	attempt, err := r.newAttempt(UserPINKind, serial, pin)
	if err != nil {
		return err
	}
	return r.removeAttempt(attempt)
}

// clearUserPINs removes the attempts with user PINs for one device. It is called after that device's
// user PIN has been set. If the file cannot be read, clearUserPINs discards the whole file.
func (r *RejectedPINs) clearUserPINs(serial string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.loadLocked(); err != nil {
		r.attempts = nil
		r.loaded = true
	}
	r.attempts = slices.DeleteFunc(r.attempts, func(a pinAttempt) bool {
		return a.Kind == UserPINKind && a.Serial == serial
	})
	return r.saveLocked()
}

// putAttempt records attempt in place of any earlier attempt with the same PIN, and saves the file.
func (r *RejectedPINs) putAttempt(attempt pinAttempt) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.loadLocked(); err != nil {
		return err
	}
	r.attempts = slices.DeleteFunc(r.attempts, attempt.samePIN)
	r.attempts = append(r.attempts, attempt)
	excess := max(0, len(r.attempts)-maxPINAttempts)
	r.attempts = r.attempts[excess:]
	return r.saveLocked()
}

// removeAttempt removes the record of the attempt's PIN, if there is one, and saves the file.
func (r *RejectedPINs) removeAttempt(attempt pinAttempt) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.loadLocked(); err != nil {
		return err
	}
	r.attempts = slices.DeleteFunc(r.attempts, attempt.samePIN)
	return r.saveLocked()
}
