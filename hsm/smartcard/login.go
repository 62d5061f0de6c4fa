package smartcard

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// References of PINs: parameter P2.
const (
	userPIN = 0x81
	soPIN   = 0x88
)

// pinState remembers the PIN that logged in, so that the driver can log in again when the card has
// lost the login. It also remembers which PINs were rejected during such a login, or may have
// been.
type pinState struct {
	user         *secret.Bytes // nil: not logged in
	hashKey      [32]byte
	suspect      map[[32]byte]int // by keyed hash: the tries left before the PIN was sent, or rejected
	maxUserTries int              // of tries; -1: unknown
}

// pinRejected marks a PIN that is certainly wrong. It is more than the tries that a card can
// count.
const pinRejected = 16

func newPINState() pinState {
	p := pinState{suspect: map[[32]byte]int{}, maxUserTries: -1}
	rand.Read(p.hashKey[:])
	return p
}

// dropLogin drops the login.
func (p *pinState) dropLogin() {
	p.user.Wipe()
	p.user = nil
}

// hash returns the keyed hash of a PIN.
func (p *pinState) hash(pin *secret.Bytes) (sum [32]byte) {
	mac := hmac.New(sha256.New, p.hashKey[:])
	pin.With(func(b []byte) { mac.Write(b) })
	mac.Sum(sum[:0])
	return sum
}

// checkSuspect reports whether a PIN must not be sent, given the number of tries left. A PIN that was
// sent but not answered may be sent again if it has cost no try.
func (p *pinState) checkSuspect(pin *secret.Bytes, left int) bool {
	pinHash := p.hash(pin)
	before, suspect := p.suspect[pinHash]
	if suspect && left >= before {
		delete(p.suspect, pinHash)
		return false
	}
	return suspect
}

// markSuspect notes a PIN as suspect before it is sent. settle handles the answer.
func (p *pinState) markSuspect(pin *secret.Bytes, left int) (pinHash [32]byte) {
	pinHash = p.hash(pin)
	if left < 0 { // then it stays suspect, whatever the count
		left = pinRejected
	}
	p.suspect[pinHash] = left
	return pinHash
}

// recordOutcome clears the suspicion if the card has answered, whatever the answer: loginAgain notes a
// rejected PIN again. Without an answer, the PIN may have been rejected. Then it stays suspect,
// and the login is dropped.
func (p *pinState) recordOutcome(pinHash [32]byte, err error) {
	var hsmErr *hsm.Error
	if err == nil || errors.As(err, &hsmErr) || errors.Is(err, ErrReset) {
		delete(p.suspect, pinHash)
		return
	}
	p.dropLogin()
}

// clearSuspect clears the suspicion of a PIN that was just set.
func (p *pinState) clearSuspect(pin *secret.Bytes) { delete(p.suspect, p.hash(pin)) }

// verifyCommand returns the command that checks a PIN. With nil data it asks how many tries are left.
func verifyCommand(reference byte, data []byte) apdu {
	return apdu{instruction: 0x20, p2: reference, data: data}
}

// sendSecrets calls f with the joined bytes of the secrets, and wipes the bytes afterwards.
func sendSecrets(send func(data []byte) ([]byte, status, error), parts ...*secret.Bytes) (status, error) {
	var data []byte
	n := 0
	for _, p := range parts {
		n += p.Len()
	}
	data = make([]byte, 0, n)
	for _, p := range parts {
		p.With(func(b []byte) { data = append(data, b...) })
	}
	defer wipe(data[:cap(data)])
	_, word, err := send(data)
	return word, err
}

// errTransportPIN means that nobody has set the PIN yet. The card reports nothing else about it.
var errTransportPIN = fmt.Errorf("%w: the PIN is still the transport PIN", hsm.ErrUnsupported)

// errPublicKeyAuth means that the PIN alone does not log in.
var errPublicKeyAuth = fmt.Errorf("%w: the card wants an authentication by public keys in addition to the PIN", hsm.ErrUnsupported)

// hasNoPIN reports whether this answer about the user PIN means that the card has none. Firmware 1
// answers as for a transport PIN, but has no SO-PIN either.
func (d *Device) hasNoPIN(ctx context.Context, op string, word status, send sendFunc) (bool, error) {
	if word != statusInvalid {
		return word == statusNotFound, nil
	}
	_, word, err := send(ctx, op, verifyCommand(soPIN, nil))
	return word == statusNotFound, err
}

// triesLeft asks how many tries a PIN has; -1: somebody is logged in with it.
func (d *Device) triesLeft(ctx context.Context, op string, reference byte, send sendFunc) (int, error) {
	_, word, err := send(ctx, op, verifyCommand(reference, nil))
	if err != nil {
		return 0, err
	}
	noPIN, err := word == statusNotFound, error(nil)
	if reference == userPIN {
		if noPIN, err = d.hasNoPIN(ctx, op, word, send); err != nil {
			return 0, err
		}
	}
	left, counted := word.tries()
	switch {
	case counted:
		return left, nil
	case word == statusOK:
		return -1, nil
	case word == statusBlocked:
		return 0, nil
	case noPIN:
		return 0, d.fail(op, hsm.ErrNotInitialised, "")
	case word == statusPublicKeyAuth:
		return 0, d.fail(op, errPublicKeyAuth, "initialise the card, or use its vendor's software")
	case word == statusInvalid:
		return 0, d.fail(op, errTransportPIN, "initialise the card")
	}
	return 0, d.statusError(op, word)
}

// logOutAndReadTries is left for the user PIN. While somebody is logged in, the card hides the count, so
// count logs out first.
func (d *Device) logOutAndReadTries(ctx context.Context, op string) (int, error) {
	left, err := d.triesLeft(ctx, op, userPIN, d.sendWithRetry)
	if err != nil || left >= 0 {
		return left, err
	}
	if err := d.reselect(ctx, op); err != nil {
		return 0, err
	}
	return d.triesLeft(ctx, op, userPIN, d.sendOnce)
}

// suspectPINError returns the error for a PIN that is held.
func (d *Device) suspectPINError(op string, left int) error {
	return d.fail(op, &hsm.PINError{Left: left}, "the card rejected this PIN when it was logged in again, so it was not sent again")
}

// Login sends the user PIN once. The PIN is kept in locked memory until Close or a permanent
// logout, so that the driver can log in again when the card has lost the login.
func (d *Device) Login(ctx context.Context, pin *hsm.Secret) error {
	const op = "login"
	done, err := d.begin(ctx, op)
	if err != nil {
		return err
	}
	defer done()
	d.pins.dropLogin()
	left, err := d.logOutAndReadTries(ctx, op)
	switch {
	case err != nil:
		return err
	case left == 0:
		return d.fail(op, hsm.ErrPINBlocked, "")
	case !validPINLength(pin):
		return d.pinFormatError(op)
	case d.pins.checkSuspect(pin, left):
		return d.suspectPINError(op, left)
	}
	return d.verifyUserPIN(ctx, op, pin, left)
}

// verifyUserPIN sends the user PIN exactly once. left is the number of tries left.
func (d *Device) verifyUserPIN(ctx context.Context, op string, pin *secret.Bytes, left int) error {
	pinHash := d.pins.markSuspect(pin, left)
	word, err := sendSecrets(func(data []byte) ([]byte, status, error) { return d.sendOnce(ctx, op, verifyCommand(userPIN, data)) }, pin)
	if err == nil {
		err = d.pinStatusError(op, word, false)
	}
	d.pins.recordOutcome(pinHash, err)
	if err != nil {
		return err
	}
	d.pins.dropLogin()
	d.pins.user = pin.Clone()
	return nil
}

// pinStatusError turns a card's answer to a PIN into an error.
func (d *Device) pinStatusError(op string, word status, so bool) error {
	if left, counted := word.tries(); counted {
		return d.fail(op, &hsm.PINError{SO: so, Left: left}, "")
	}
	if word == statusBlocked { // it was not blocked before, so this was the last try
		return d.fail(op, &hsm.PINError{SO: so, Left: 0}, "")
	}
	return d.statusError(op, word)
}

// loginAgain logs in with the last accepted PIN, if there was a login. It never spends the last
// try. If the card rejects the PIN, it was changed elsewhere, and it is not sent again. The
// error then wraps both hsm.ErrNotLoggedIn and the *hsm.PINError.
func (d *Device) loginAgain(ctx context.Context, op string) error {
	pin := d.pins.user
	if pin == nil {
		return nil
	}
	left, err := d.triesLeft(ctx, op, userPIN, d.sendOnce)
	if err != nil {
		return err
	}
	if left >= 0 && left <= lastTry {
		d.pins.dropLogin()
		return d.fail(op, hsm.ErrNotLoggedIn, fmt.Sprintf("the card has lost the login, and %s left: log in by hand", words.Count(left, "try is", "tries are")))
	}
	sent := pin.Clone()
	defer sent.Wipe()
	err = d.verifyUserPIN(ctx, op, sent, left)
	var pinErr *hsm.PINError
	if errors.As(err, &pinErr) {
		d.pins.suspect[d.pins.hash(sent)] = pinRejected
		d.pins.dropLogin()
		return d.fail(op, fmt.Errorf("%w: %w", hsm.ErrNotLoggedIn, pinErr),
			"the card has lost the login, and the PIN was changed elsewhere: enter the right one")
	}
	return err
}
