package smartcard

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/hsm"
)

// The card wraps keys under its DKEK (device key encryption key), which the key check value (KCV) identifies.
// One instruction, insDKEK, manages the DKEK. With data, it imports a share. Without data, it returns the DKEK's status
// or, with the parameter p1ClearDKEK, clears the DKEK.
//
// In this file, word is the two-byte status word with which the card reports the success or failure of a command.

const (
	p1ClearDKEK     = 0x04
	dkekStatusSize  = 10 // see parseDKEKStatus
	keyDomainIDSize = 32 // see usesAgreedKey
)

var errShareCount = errors.New("the card reported an invalid number of DKEK shares, " +
	"so the state of its DKEK is unknown; the card may be faulty")

// ImportShare imports one DKEK share, which the card XORs with the previous ones, and returns the new status.
func (d *Device) ImportShare(ctx context.Context, share *hsm.Secret) (hsm.DKEKStatus, error) {
	const op = "import share"
	done, err := d.beginLoggedIn(ctx, op)
	if err != nil {
		return hsm.DKEKStatus{}, err
	}
	defer done()
	if share.Len() != hsm.ShareSize {
		return hsm.DKEKStatus{}, d.fail(op, hsm.ErrBadInput, "a DKEK share must be 32 bytes long")
	}
	before, state, err := d.readDKEKStatus(ctx, op)
	switch {
	case err != nil:
		return hsm.DKEKStatus{}, err
	case state == hsm.NoBackup:
		return hsm.DKEKStatus{}, d.fail(op, hsm.ErrNoBackup, "")
	case before.Missing == 0:
		return hsm.DKEKStatus{}, d.fail(op, hsm.ErrTooManyShares, "")
	}
	if err := d.ensureLoggedIn(ctx, op); err != nil {
		return hsm.DKEKStatus{}, err
	}
	response, word, err := d.sendSecrets(ctx, op, dkekCommand(), share)
	if err != nil {
		return hsm.DKEKStatus{}, err
	}
	if err := d.statusError(op, word); err != nil {
		return hsm.DKEKStatus{}, err
	}
	after, ok := parseDKEKStatus(response)
	if !ok || after.Missing != before.Missing-1 {
		return hsm.DKEKStatus{}, d.outcomeUnknown(op, errShareCount)
	}
	return after, nil
}

func dkekCommand() apdu {
	return apdu{class: classVendor, instruction: insDKEK, responseLen: maxShortResponse}
}

// ClearDKEK requests that the card erase its DKEK but retain its keys, and reports whether the card did so.
// It must only be used with a throw-away DKEK; see [hsm.DKEKClearer].
func (d *Device) ClearDKEK(ctx context.Context) (bool, error) {
	const op = "clear DKEK"
	done, err := d.beginLoggedIn(ctx, op)
	if err != nil {
		return false, err
	}
	defer done()
	if err := d.ensureLoggedIn(ctx, op); err != nil {
		return false, err
	}
	d.dkekComplete = false // the card may clear the DKEK even if its response is lost
	command := dkekCommand()
	command.p1 = p1ClearDKEK
	_, word, err := d.sendOnce(ctx, op, command)
	if err != nil {
		return false, err
	}
	switch word {
	case statusBadParameters, statusUnsupported, statusBadInstruction, statusConditions:
		return false, nil // the card does not support or permit the command
	}
	return word == statusOK, d.statusError(op, word)
}

// ensureLoggedIn restores the session if the card is no longer logged in. Without a login, one firmware accepts
// shares and stores them unencrypted until the next login.
func (d *Device) ensureLoggedIn(ctx context.Context, op string) error {
	left, err := d.triesLeft(ctx, op, userPIN, d.sendWithRetry)
	if err != nil || left == triesLoggedIn {
		return err
	}
	return d.restoreSession(ctx, op)
}

// DKEK returns how many shares the DKEK has and how many are missing. If none is missing, it also returns the KCV.
func (d *Device) DKEK(ctx context.Context) (hsm.DKEKStatus, error) {
	const op = "DKEK"
	done, err := d.beginLoggedIn(ctx, op)
	if err != nil {
		return hsm.DKEKStatus{}, err
	}
	defer done()
	if err := d.ensureLoggedIn(ctx, op); err != nil { // without a login, one firmware reports a KCV of zeros
		return hsm.DKEKStatus{}, err
	}
	dkekStatus, _, err := d.readDKEKStatus(ctx, op)
	return dkekStatus, err
}

// readDKEKStatus returns the status of the DKEK and the resulting device state. The state is hsm.NoBackup if the card
// is not set up for DKEK shares. Without a login, as in Info, the KCV may be wrong.
func (d *Device) readDKEKStatus(ctx context.Context, op string) (hsm.DKEKStatus, hsm.State, error) {
	command := dkekCommand()
	command.mayBeUnsupported = true
	data, word, err := d.sendWithRetry(ctx, op, command)
	if err == nil && word == statusBadInstruction {
		// The card does not know the instruction. Either it was initialised without shares, or another program has
		// selected a different application on it. To rule out the latter, query the PIN's state: if that instruction
		// is unknown too, sendWithRetry selects the SmartCard-HSM application again. Then repeat the command.
		if _, _, err := d.sendWithRetry(ctx, op, pinQuery(userPIN)); err != nil {
			return hsm.DKEKStatus{}, "", err
		}
		data, word, err = d.sendWithRetry(ctx, op, command)
	}
	if err != nil {
		return hsm.DKEKStatus{}, "", err
	}
	switch word {
	case statusBadInstruction, statusNotFound, statusConditions, statusNoFile, statusBadParameters:
		return hsm.DKEKStatus{}, hsm.NoBackup, nil
	}
	if err := d.statusError(op, word); err != nil {
		return hsm.DKEKStatus{}, "", err
	}
	status, ok := parseDKEKStatus(data)
	switch {
	case !ok:
		return hsm.DKEKStatus{}, "", d.outcomeUnknown(op, errShareCount)
	case status.Shares == 0 || usesAgreedKey(data):
		return hsm.DKEKStatus{}, hsm.NoBackup, nil
	case status.Missing > 0:
		return status, hsm.SharesMissing, nil
	}
	return status, hsm.Ready, nil
}

// usesAgreedKey reports whether a DKEK status shows that the card wraps keys under a key that it has agreed with
// other cards, instead of a DKEK. Such a group of cards is a key domain, and its identifier follows the usual status.
func usesAgreedKey(data []byte) bool { return len(data) >= dkekStatusSize+keyDomainIDSize }

// parseDKEKStatus parses the number of shares (1 byte), the number of missing shares (1 byte) and the KCV (8 bytes).
// It ignores anything that newer firmware may append.
func parseDKEKStatus(data []byte) (hsm.DKEKStatus, bool) {
	if len(data) < dkekStatusSize || data[1] > data[0] {
		return hsm.DKEKStatus{}, false
	}
	status := hsm.DKEKStatus{Shares: int(data[0]), Missing: int(data[1])}
	if status.Missing == 0 {
		copy(status.KCV[:], data[2:])
	}
	return status, true
}
