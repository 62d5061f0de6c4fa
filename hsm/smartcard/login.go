package smartcard

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// A card has a user PIN and an SO-PIN (security officer's PIN). Commands select one by passing its reference as
// parameter P2. Each wrong PIN uses up a try, and a PIN with no tries left is blocked.
const (
	userPIN = 0x81
	soPIN   = 0x88
)

// pinState retains the user PIN so that the driver can log in again after the card has lost the login, for example
// through a reset.
//
// To avoid wasting tries, it also tracks suspect PINs, which are not sent again. A PIN becomes suspect in two ways:
//
//   - The card rejected it during an automatic login. It stays suspect until this Device sets the same PIN.
//   - It was sent, but the outcome is unknown. It stays suspect while the card has fewer tries left than before.
type pinState struct {
	retained     *secret.Bytes // nil if not logged in
	hasher       secret.Hasher
	suspect      map[[32]byte]int // maps a PIN's keyed hash to the tries left before it was sent, or to pinRejected
	maxUserTries int              // unknownCount unless this Device initialised the card
}

// pinRejected marks a PIN that stays suspect however many tries are left. A card reports at most 15 tries, so
// refreshSuspicion always finds fewer than this.
const pinRejected = 16

// triesLoggedIn is the result of triesLeft while the card is logged in, when it does not report the number of tries.
const triesLoggedIn = -1

func newPINState() pinState {
	return pinState{hasher: secret.NewHasher(), suspect: map[[32]byte]int{}, maxUserTries: unknownCount}
}

// dropLogin wipes the retained PIN, which disables automatic logins. It sends nothing to the card.
func (p *pinState) dropLogin() {
	p.retained.Wipe()
	p.retained = nil
}

// refreshSuspicion reports whether pin is suspect and must not be sent. left is the current number of tries. If that
// shows that an attempt with an unknown outcome did not use up a try, refreshSuspicion clears the suspicion.
func (p *pinState) refreshSuspicion(pin *secret.Bytes, left int) bool {
	pinHash := p.hasher.Sum(pin)
	before, suspect := p.suspect[pinHash]
	if suspect && left >= before {
		delete(p.suspect, pinHash)
		return false
	}
	return suspect
}

// markSuspect marks a PIN that is about to be sent. left is the number of tries before the attempt. After sending the
// PIN, the caller passes pinHash to recordOutcome.
func (p *pinState) markSuspect(pin *secret.Bytes, left int) (pinHash [32]byte) {
	pinHash = p.hasher.Sum(pin)
	if left == triesLoggedIn { // without a count to compare with, refreshSuspicion must not clear the suspicion
		left = pinRejected
	}
	p.suspect[pinHash] = left
	return pinHash
}

// recordOutcome clears the mark of markSuspect if err shows a definite outcome: success, a rejection (*hsm.Error) or a
// command that was never sent (ErrReset). Otherwise the card may have rejected the PIN, so the PIN stays suspect and
// the login is dropped.
func (p *pinState) recordOutcome(pinHash [32]byte, err error) {
	var hsmErr *hsm.Error
	if err == nil || errors.As(err, &hsmErr) || errors.Is(err, ErrReset) {
		delete(p.suspect, pinHash)
		return
	}
	p.dropLogin()
}

// clearSuspect clears the suspicion of a PIN that was just set.
func (p *pinState) clearSuspect(pin *secret.Bytes) { delete(p.suspect, p.hasher.Sum(pin)) }

// pinQuery returns the VERIFY command without data, which queries the state of a PIN and does not use up a try.
func pinQuery(reference byte) apdu {
	return apdu{instruction: insVerify, p2: reference}
}

// sendSecrets sends command once, with the concatenation of secrets as its data, and then wipes that copy.
func (d *Device) sendSecrets(
	ctx context.Context, op string, command apdu, secrets ...*secret.Bytes,
) ([]byte, status, error) {
	size := 0
	for _, s := range secrets {
		size += s.Len()
	}
	data := make([]byte, 0, size)
	for _, s := range secrets {
		s.With(func(b []byte) { data = append(data, b...) })
	}
	defer wipe(data[:cap(data)])
	command.data = data
	return d.sendOnce(ctx, op, command)
}

// sendUserPIN sends a command that checks the user PIN, with pins as its data, and converts the status to an error.
func (d *Device) sendUserPIN(ctx context.Context, op string, instruction byte, pins ...*secret.Bytes) error {
	_, word, err := d.sendSecrets(ctx, op, apdu{instruction: instruction, p2: userPIN}, pins...)
	if err != nil {
		return err
	}
	return d.pinStatusError(op, word, userPIN)
}

// errTransportPIN means that the card still has the temporary PIN that its owner must replace before use. The card
// does not report the tries of such a PIN.
var errTransportPIN = fmt.Errorf("%w: the PIN is still the transport PIN", hsm.ErrUnsupported)

// errPublicKeyAuth means that a login requires public-key authentication as well as the PIN.
var errPublicKeyAuth = fmt.Errorf("%w: the card wants an authentication by public keys in addition to the PIN",
	hsm.ErrUnsupported)

// hasNoPIN reports whether the status word from a query of the user PIN means that the card has no PIN. A blank card
// with firmware 1 responds with statusInvalid, as if it had a transport PIN, and is recognised by having no SO-PIN.
func (d *Device) hasNoPIN(ctx context.Context, op string, word status, send sendFunc) (bool, error) {
	if word != statusInvalid {
		return word == statusNotFound, nil
	}
	_, word, err := send(ctx, op, pinQuery(soPIN))
	return word == statusNotFound, err
}

// triesLeft queries how many tries a PIN has left. It returns triesLoggedIn if the card is logged in with that PIN.
func (d *Device) triesLeft(ctx context.Context, op string, reference byte, send sendFunc) (int, error) {
	_, word, err := send(ctx, op, pinQuery(reference))
	if err != nil {
		return 0, err
	}
	noPIN := word == statusNotFound
	if reference == userPIN {
		if noPIN, err = d.hasNoPIN(ctx, op, word, send); err != nil {
			return 0, err
		}
	}
	left, hasTries := word.tries()
	switch {
	case hasTries:
		return left, nil
	case word == statusOK:
		return triesLoggedIn, nil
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

// logOutAndReadTries returns how many tries the user PIN has left. A card does not report this while it is logged
// in, so any login on the card is first ended by selecting the application.
func (d *Device) logOutAndReadTries(ctx context.Context, op string) (int, error) {
	left, err := d.triesLeft(ctx, op, userPIN, d.sendWithRetry)
	if err != nil || left != triesLoggedIn {
		return left, err
	}
	if err := d.reselect(ctx, op); err != nil {
		return 0, err
	}
	return d.triesLeft(ctx, op, userPIN, d.sendOnce)
}

// suspectPINError returns the error for a PIN that was not sent because it is suspect.
func (d *Device) suspectPINError(op string, left int) error {
	return d.fail(op, &hsm.PINError{Left: left},
		"the card rejected this PIN during an automatic login, so the PIN was not sent again: enter the current PIN")
}

// Login logs in with the user PIN, which it sends at most once. The PIN is retained in locked memory until Close or
// a permanent logout, so that the driver can log in again if the card loses the login.
//
// Login returns an [hsm.PINError] without sending the PIN if the card rejected it during an automatic login, or if
// an earlier attempt with an unknown outcome appears to have used up a try.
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
	}
	suspect := d.pins.refreshSuspicion(pin, left)
	if suspect {
		return d.suspectPINError(op, left)
	}
	return d.verifyUserPIN(ctx, op, pin, left)
}

// verifyUserPIN sends the user PIN, without retrying, and retains a copy if the card accepts it. left is the number
// of tries before this attempt.
func (d *Device) verifyUserPIN(ctx context.Context, op string, pin *secret.Bytes, left int) error {
	pinHash := d.pins.markSuspect(pin, left)
	err := d.sendUserPIN(ctx, op, insVerify, pin)
	d.pins.recordOutcome(pinHash, err)
	if err != nil {
		return err
	}
	d.pins.dropLogin()
	d.pins.retained = pin.Clone()
	return nil
}

// pinStatusError converts the status of a command that checked a PIN to an error, or to nil on success.
// reference is userPIN or soPIN.
func (d *Device) pinStatusError(op string, word status, reference byte) error {
	if left, hasTries := word.tries(); hasTries {
		return d.fail(op, &hsm.PINError{SO: reference == soPIN, Left: left}, "")
	}
	if word == statusBlocked { // the PIN was not blocked before, so this was its last try
		return d.fail(op, &hsm.PINError{SO: reference == soPIN, Left: 0}, "")
	}
	return d.statusError(op, word)
}

// loginAgain logs in with the retained PIN, if there is one. It never uses the last try. If the card rejects the PIN,
// another program has changed it, so loginAgain marks it as rejected. The error then wraps both hsm.ErrNotLoggedIn
// and an *hsm.PINError.
func (d *Device) loginAgain(ctx context.Context, op string) error {
	pin := d.pins.retained
	if pin == nil {
		return nil
	}
	left, err := d.triesLeft(ctx, op, userPIN, d.sendOnce)
	if err != nil {
		return err
	}
	if left != triesLoggedIn && left <= reservedTries {
		d.pins.dropLogin()
		return d.fail(op, hsm.ErrNotLoggedIn, fmt.Sprintf(
			"the card was logged out, and automatic login is disabled because %s left for the PIN: log in manually",
			words.Count(left, "try is", "tries are")))
	}
	sent := pin.Clone() // verifyUserPIN may wipe d.pins.retained
	defer sent.Wipe()
	err = d.verifyUserPIN(ctx, op, sent, left)
	var pinErr *hsm.PINError
	if errors.As(err, &pinErr) {
		d.pins.suspect[d.pins.hasher.Sum(sent)] = pinRejected
		d.pins.dropLogin()
		return d.fail(op, fmt.Errorf("%w: %w", hsm.ErrNotLoggedIn, pinErr),
			"the card was logged out, and its PIN was changed elsewhere: enter the current PIN")
	}
	return err
}
