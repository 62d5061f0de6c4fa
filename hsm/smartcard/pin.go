package smartcard

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

// A card has a user PIN and an SO-PIN (security officer's PIN), and blocks each after too many wrong tries. While
// the Device is logged in, it retains the user PIN in d.pins. It sends that PIN again in an automatic login
// whenever the card has lost its own login, for example through a reset.

// Tries reports how many tries each PIN has left, without using one. A count is -1 if it is unknown, as it is for a
// transport PIN (a temporary PIN that the owner has yet to replace).
func (d *Device) Tries(ctx context.Context) (hsm.PINTries, error) {
	const op = "tries"
	done, err := d.begin(ctx, op)
	if err != nil {
		return hsm.PINTries{}, err
	}
	defer done()
	tries := hsm.PINTries{UserMax: d.pins.maxUserTries, SOMax: unknownCount}
	tries.User, err = d.triesLeft(ctx, op, userPIN, d.sendWithRetry)
	switch {
	case errors.Is(err, errTransportPIN) || errors.Is(err, errPublicKeyAuth):
		tries.User = unknownCount
	case err != nil:
		return hsm.PINTries{}, err
	case tries.User == triesLoggedIn: // a successful login has reset the count to the maximum, which may be unknown
		tries.User = d.pins.maxUserTries
	}
	tries.SO, err = d.triesLeft(ctx, op, soPIN, d.sendWithRetry)
	switch {
	case errors.Is(err, errTransportPIN):
		tries.SO = unknownCount
	case err != nil:
		return hsm.PINTries{}, err
	}
	return tries, nil
}

// ChangePIN replaces the user PIN. If old is wrong, a try is used up and the Device is logged out.
//
// To avoid wasting tries, ChangePIN does not send old if it is suspect: the card rejected it during an automatic login,
// or an attempt with an unknown outcome appears to have used up a try (see pinState).
func (d *Device) ChangePIN(ctx context.Context, old, new *hsm.Secret) error {
	const op = "change PIN"
	done, err := d.begin(ctx, op)
	if err != nil {
		return err
	}
	defer done()
	left, err := d.logOutAndReadTries(ctx, op)
	switch {
	case err != nil:
		return err
	case !validPINLength(old) || !validPINLength(new):
		return d.pinFormatError(op)
	case left == 0:
		return d.fail(op, hsm.ErrPINBlocked, "")
	}
	suspect := d.pins.refreshSuspicion(old, left)
	if suspect {
		return d.suspectPINError(op, left)
	}
	// The retained PIN is the Device's login. logOutAndReadTries has logged out only the card.
	wasLoggedIn := d.pins.retained != nil
	// If the card's response is lost, either PIN may be the valid one. Prepare for that before sending: disable
	// automatic logins, and mark old as suspect. recordOutcome removes the mark if the outcome is known.
	d.pins.dropLogin()
	pinHash := d.pins.markSuspect(old, left)
	err = d.sendUserPIN(ctx, op, insChangePIN, old, new)
	d.pins.recordOutcome(pinHash, err)
	if err != nil {
		return err
	}
	d.pins.clearSuspect(new)
	if wasLoggedIn {
		d.pins.retained = new.Clone() // if the card is not logged in, the driver logs in when needed
	}
	return nil
}

// UnblockPIN uses the SO-PIN (security officer's PIN) to set a new user PIN and reset its tries. It logs out.
func (d *Device) UnblockPIN(ctx context.Context, so, new *hsm.Secret) error {
	const op = "unblock PIN"
	done, err := d.begin(ctx, op)
	if err != nil {
		return err
	}
	defer done()
	raw := hsm.SOPINBytes(so)
	defer raw.Wipe()
	switch {
	case raw == nil:
		return d.soPINFormatError(op)
	case !validPINLength(new):
		return d.pinFormatError(op)
	}
	left, err := d.triesLeft(ctx, op, soPIN, d.sendWithRetry)
	switch {
	case err != nil:
		return err
	case left == 0:
		return d.fail(op, hsm.ErrSOPINBlocked, "")
	case !d.allowsPINReset:
		return d.fail(op, hsm.ErrUnsupported,
			"the card was initialised with PIN reset disabled, so the SO-PIN cannot set a user PIN")
	}
	d.pins.dropLogin()
	_, word, err := d.sendSecrets(ctx, op, apdu{instruction: insUnblockPIN, p2: userPIN}, raw, new)
	if err != nil {
		return err
	}
	if err := d.checkSOPINStatus(ctx, op, insUnblockPIN, word, left); err != nil {
		return err
	}
	d.pins.clearSuspect(new)
	return nil
}

// ChangeSOPIN replaces the SO-PIN, without affecting the keys or the user PIN. If old is wrong, a try is used up
// permanently.
func (d *Device) ChangeSOPIN(ctx context.Context, old, new *hsm.Secret) error {
	const op = "change SO-PIN"
	done, err := d.begin(ctx, op)
	if err != nil {
		return err
	}
	defer done()
	from, to := hsm.SOPINBytes(old), hsm.SOPINBytes(new)
	defer from.Wipe()
	defer to.Wipe()
	if from == nil || to == nil {
		return d.soPINFormatError(op)
	}
	left, err := d.triesLeft(ctx, op, soPIN, d.sendWithRetry)
	switch {
	case err != nil:
		return err
	case left == 0:
		return d.fail(op, hsm.ErrSOPINBlocked, "")
	}
	_, word, err := d.sendSecrets(ctx, op, apdu{instruction: insChangePIN, p2: soPIN}, from, to)
	if err != nil {
		return err
	}
	return d.checkSOPINStatus(ctx, op, insChangePIN, word, left)
}

// checkSOPINStatus converts word, the card's status word for a command that sent the SO-PIN, to an error, or to nil on
// success. The card must not be blank. before is the number of tries before the command, or unknownCount.
//
// The status for a wrong SO-PIN is not known for every command, so an ambiguous status is resolved by reading the
// number of tries again. If that cannot be read or has grown, the outcome is unknown.
func (d *Device) checkSOPINStatus(ctx context.Context, op string, instruction byte, word status, before int) error {
	if _, hasTries := word.tries(); word == statusOK || word == statusBlocked || hasTries {
		return d.pinStatusError(op, word, soPIN)
	}
	left, err := d.triesLeft(ctx, op, soPIN, d.sendOnce)
	// OpenSC maps both of these statuses to "not allowed", and treats that response to INITIALIZE as a wrong SO-PIN.
	meansWrongPIN := instruction == insInitialise && (word == statusConditions || word == statusLoginRequired)
	switch {
	case isContextError(err):
		return err
	case err != nil:
		return d.outcomeUnknown(op,
			fmt.Errorf("the card responded with %v, and the number of SO-PIN tries left cannot be read: %v; "+
				"a try may have been used up, so check the count before you try again", word, err))
	case left == triesLoggedIn || left > before:
		return d.outcomeUnknown(op,
			fmt.Errorf("the card responded with %v, and the number of SO-PIN tries left changed unexpectedly "+
				"from %d to %d; the operation may have taken effect, "+
				"so check the card before you try again", word, before, left))
	case left < before || meansWrongPIN:
		return d.fail(op, &hsm.PINError{SO: true, Left: left}, "the card answered with "+word.String())
	}
	return d.statusError(op, word)
}
