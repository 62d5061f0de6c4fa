//go:build pkcs11

package pkcs11

import (
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// This file provisions a token: Initialise prepares it, and ImportShare collects the shares of the DKEK
// (device key encryption key). The token receives only a wrapping key that is derived from the DKEK.
//
// Requests reach the token through a helper process, which returns errClosed if the token must be reopened.
// Methods with the suffix Locked require exclusive access to the Device (see Device.exclusively).
//
// An owner-managed token (Options.Initialised) was initialised with the vendor's tool, and must not be wiped.

// pendingDKEK accumulates the shares of a DKEK, because a token cannot combine them itself. It also
// retains the PIN of the security officer (SO) until the last share: only the SO can create a trusted
// wrapping key, and ImportShare is not passed the SO-PIN. Both secrets are wiped together.
type pendingDKEK struct {
	soPIN, sum *secret.Bytes // sum is the XOR of the shares imported so far
	shares     int           // the total number of shares
	missing    int           // the number of shares still to be imported
}

func newPendingDKEK(soPIN *secret.Bytes, shares int) *pendingDKEK {
	return &pendingDKEK{soPIN: soPIN, sum: secret.New(hsm.ShareSize), shares: shares, missing: shares}
}

func (p *pendingDKEK) wipe() {
	if p != nil {
		p.soPIN.Wipe()
		p.sum.Wipe()
	}
}

// Initialise wipes the token and prepares it to receive o.Shares shares. With [Options.Initialised], it
// deletes only the objects that this package created. The token itself decides how many wrong PINs block
// it, so o.Tries is validated but has no effect.
func (d *Device) Initialise(ctx context.Context, o hsm.InitOptions) error {
	const op = "initialise"
	if err := d.checkUsable(ctx, op); err != nil {
		return err
	}
	switch {
	case o.Shares < 1 || o.Shares > maxShares:
		return d.fail(op, hsm.ErrBadInput,
			"the number of DKEK shares must be between 1 and 255: keys cannot be backed up without a DKEK")
	case o.Tries < 0 || o.Tries > maxTries:
		return d.fail(op, hsm.ErrBadInput, "the number of PIN tries must be between 1 and 10")
	case len(o.Label) > maxLabel:
		return d.fail(op, hsm.ErrBadInput, "the label must be at most 32 bytes long")
	}
	if err := firstErr(d.CheckPIN(o.PIN), d.CheckSOPIN(o.SOPIN)); err != nil {
		return d.fail(op, err, "")
	}

	return d.exclusivelyWith(ctx, op, []*secret.Bytes{o.SOPIN, o.PIN}, func(copies []*secret.Bytes) error {
		soPIN, pin := copies[0], copies[1]
		wasLoggedIn := d.pins.user != nil
		d.pins.wipeUser()
		d.pending.wipe()
		d.pending = nil
		if d.options.Initialised {
			return d.resetLocked(op, pin, wasLoggedIn, o.Label, o.Shares)
		}
		err := withSecretParts(func(parts ...[]byte) error {
			_, err := d.callOrReopenLocked(op,
				request{kind: reqInit, number: uint32(o.Shares), parts: append(parts, []byte(o.Label))})
			return err
		}, soPIN, pin)
		if err != nil {
			return err
		}
		d.pins.clearRejection(pin) // pin is now valid, even if the token rejected it before
		d.pending = newPendingDKEK(soPIN.Clone(), o.Shares)
		return nil
	})
}

// loginForResetLocked logs in to an owner-managed token. To avoid blocking the PIN, it never resends a PIN
// that was just rejected, and never uses the last try. A rejection is not reported as an hsm.PINError, which
// the caller of Initialise would mistake for a wrong SO-PIN.
func (d *Device) loginForResetLocked(op string, pin *secret.Bytes) error {
	if d.checkNotRejectedLocked(op, pin) != nil {
		return d.fail(op, hsm.ErrNotLoggedIn,
			"the token rejected this PIN before, so it was not sent again: use the PIN that its owner has set")
	}
	tries, err := d.triesLocked(op)
	if err != nil {
		return err
	}
	if tries.User == 0 || tries.User == 1 { // the count is negative if the token does not report it
		return d.fail(op, hsm.ErrNotLoggedIn,
			words.Count(tries.User, "PIN try is", "PIN tries are")+" left, so the PIN was not sent: "+
				"log in manually")
	}

	err = d.sendSecretsLocked(op, reqLogin, pin)
	var pinErr *hsm.PINError
	if errors.As(err, &pinErr) {
		d.pins.rejected = d.pins.hasher.Sum(pin)
		return d.fail(op, hsm.ErrNotLoggedIn, "the token rejected the PIN: use the PIN that the token's owner has set")
	}
	return err
}

// resetLocked implements Initialise for an owner-managed token: it logs in and deletes this package's objects.
//
// If the driver's metadata record was deleted but its keys remain (state hsm.NoBackup), the token can look
// blank until the user logs in. Unless wasLoggedIn is set, the caller has had no chance to list those keys,
// so resetLocked refuses to delete them and stays logged in.
func (d *Device) resetLocked(op string, pin *secret.Bytes, wasLoggedIn bool, label string, shares int) error {
	if err := d.loginForResetLocked(op, pin); err != nil {
		return err
	}
	info, err := d.infoLocked(op)
	if err != nil {
		return err
	}
	if info.State == hsm.NoBackup && !wasLoggedIn {
		d.pins.user = pin.Clone()
		return d.fail(op, hsm.ErrWrongState, "the token still contains a node's keys, "+
			"but keycustodian's metadata record is missing: review the keys first. "+
			"To erase them, initialise the token again while still logged in, or delete them with the vendor's tool")
	}
	_, err = d.callLocked(op, request{kind: reqReset, number: uint32(shares), parts: [][]byte{[]byte(label)}})
	if err == errClosed {
		err = d.fail(op, hsm.ErrGone, "")
	}
	return err
}

// ImportShare combines a share of the DKEK with those imported before, in the memory of this process.
// After the last share, it derives the wrapping key from the DKEK, stores that key in the token, and
// wipes the DKEK. The user must be logged in.
func (d *Device) ImportShare(ctx context.Context, share *hsm.Secret) (status hsm.DKEKStatus, err error) {
	const op = "import share"
	done := make(chan hsm.DKEKStatus, 1) // a channel, because the callback outlives this call if ctx is cancelled
	err = d.exclusivelyWith(ctx, op, []*secret.Bytes{share}, func(copies []*secret.Bytes) error {
		shareCopy := copies[0]
		status, err := d.dkekStatusLocked(op)
		switch {
		case err != nil:
			return err
		case status.Shares == 0:
			return d.fail(op, hsm.ErrNoBackup, "initialise the token first")
		case status.Missing == 0:
			return d.fail(op, hsm.ErrTooManyShares, "")
		case shareCopy.Len() != hsm.ShareSize:
			return d.fail(op, hsm.ErrBadInput, fmt.Sprintf("a DKEK share must be %d bytes long", hsm.ShareSize))
		case d.pending == nil && !d.options.Initialised:
			return d.fail(op, hsm.ErrWrongState,
				"the share import cannot continue, because its state was lost with the process that initialised the "+
					"token: repeat the ceremony or the enrolment")
		}
		if d.pending == nil { // the first share for an owner-managed token, which needs no SO-PIN
			d.pending = newPendingDKEK(nil, status.Shares)
		}

		d.pending.sum.With(func(sum []byte) {
			shareCopy.With(func(p []byte) { subtle.XORBytes(sum, sum, p) })
		})
		d.pending.missing--
		if d.pending.missing == 0 {
			if err := d.provisionLocked(op); err != nil {
				return err
			}
		}
		status, err = d.dkekStatusLocked(op)
		done <- status
		return err
	})
	if err != nil {
		return hsm.DKEKStatus{}, err
	}
	return <-done, nil
}

// provisionLocked derives the wrapping key from the complete DKEK and sends it to the token. It wipes the
// pending DKEK even if that fails.
func (d *Device) provisionLocked(op string) error {
	pending := d.pending
	d.pending = nil
	defer pending.wipe()
	keys, err := keyblob.NewKeys(pending.sum)
	if err != nil {
		return err
	}
	defer keys.Wipe()
	wrapping, kcv := keys.TokenKey(), keys.KCV()
	if slices.Contains(d.summary.Capabilities.BlobKinds, hsm.BlobYubiHSM) {
		wrapping.Wipe()
		wrapping = keys.YubiHSMKey()
	}
	defer wrapping.Wipe()

	err = withSecretParts(func(parts ...[]byte) error {
		_, err := d.callLocked(op,
			request{kind: reqProvision, number: uint32(pending.shares), parts: append(parts, kcv[:])})
		return err
	}, pending.soPIN, d.pins.user, wrapping)
	if err == errClosed {
		return d.fail(op, hsm.ErrGone, "initialise the token again")
	}
	return err
}

// dkekStatusLocked is like [Device.DKEK], for a caller that has exclusive access.
func (d *Device) dkekStatusLocked(op string) (status hsm.DKEKStatus, err error) {
	parts, err := d.callLocked(op, request{kind: reqDKEK})
	if err == errClosed {
		if err := d.reopenLocked(); err != nil {
			return status, d.goneErr(op, err)
		}
		if err := d.reloginLocked(op); err != nil {
			return status, err
		}
		parts, err = d.callOrReopenLocked(op, request{kind: reqDKEK})
	}
	if err != nil {
		return status, err
	}
	err = decodeJSON(parts, &status)
	return d.adjustForPendingLocked(status), err
}

// adjustForPendingLocked adjusts status for the shares collected in d.pending, which the token does not know of.
func (d *Device) adjustForPendingLocked(status hsm.DKEKStatus) hsm.DKEKStatus {
	if d.pending != nil && status.Missing > 0 {
		status.Missing = d.pending.missing
	}
	return status
}

// DKEK reports how many shares are still missing and, once none is, the DKEK's key check value (KCV).
func (d *Device) DKEK(ctx context.Context) (hsm.DKEKStatus, error) {
	const op = "DKEK status"
	var status hsm.DKEKStatus
	parts, err := d.call(ctx, op, request{kind: reqDKEK})
	if err != nil {
		return status, err
	}
	if err := decodeJSON(parts, &status); err != nil {
		return status, err
	}
	if status.Missing == 0 {
		return status, nil
	}
	done := make(chan hsm.DKEKStatus, 1) // a channel, because the callback can outlive this call
	err = d.exclusively(ctx, func() error {
		done <- d.adjustForPendingLocked(status)
		return nil
	})
	if err != nil {
		return hsm.DKEKStatus{}, err
	}
	return <-done, nil
}
