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

// pendingDKEK is a DKEK whose shares are being combined here, since the token cannot do so. It also
// holds the SO-PIN: only the SO can make a trusted wrapping key, and only Initialise is given
// the SO-PIN. Both are wiped together.
type pendingDKEK struct {
	soPIN, sum *secret.Bytes
	shares     int
	missing    int
}

func newPendingDKEK(soPIN *secret.Bytes, shares int) *pendingDKEK {
	return &pendingDKEK{soPIN: soPIN, sum: secret.New(hsm.ShareSize), shares: shares, missing: shares}
}

func (f *pendingDKEK) wipe() {
	if f != nil {
		f.soPIN.Wipe()
		f.sum.Wipe()
	}
}

// Initialise wipes the token and prepares it for shares. The token itself decides how many
// wrong PINs block it: o.Tries is checked but has no effect.
func (d *Device) Initialise(ctx context.Context, o hsm.InitOptions) error {
	const op = "initialise"
	if err := d.checkUsable(ctx, op); err != nil {
		return err
	}
	switch {
	case o.Shares < 1 || o.Shares > maxShares:
		return d.fail(op, hsm.ErrBadInput, "a DKEK has 1 to 255 shares: without them no key could ever leave the device")
	case o.Tries < 0 || o.Tries > maxTries:
		return d.fail(op, hsm.ErrBadInput, "PIN tries are 1 to 10")
	case len(o.Label) > maxLabel:
		return d.fail(op, hsm.ErrBadInput, "a label has up to 32 bytes")
	}
	if err := firstErr(d.CheckPIN(o.PIN), d.CheckSOPIN(o.SOPIN)); err != nil {
		return d.fail(op, err, "")
	}
	return d.exclusivelyWith(ctx, op, []*secret.Bytes{o.SOPIN, o.PIN}, func(copies []*secret.Bytes) error {
		wasLoggedIn := d.pins.user != nil
		d.pins.wipeUser()
		d.pending.wipe()
		d.pending = nil
		if d.options.Initialised {
			return d.resetLocked(op, copies[1], wasLoggedIn, o.Label, o.Shares)
		}
		err := withSecretParts(func(parts ...[]byte) error {
			_, err := d.callOrReopenLocked(op, request{kind: reqInit, number: uint32(o.Shares), parts: append(parts, []byte(o.Label))})
			return err
		}, copies...)
		if err != nil {
			return err
		}
		d.pins.clearRejection(copies[1])
		d.pending = newPendingDKEK(copies[0].Clone(), o.Shares)
		return nil
	})
}

// resetLocked is Initialise for a token that its owner keeps. It logs in with the PIN, which is sent
// once, and never on the last try. A rejection is not reported as an hsm.PINError, which hosts would
// take for a wrong SO-PIN. seen says that the caller was logged in before: only then could it list
// keys whose record is gone.
func (d *Device) resetLocked(op string, pin *secret.Bytes, wasLoggedIn bool, label string, shares int) error {
	if d.checkNotRejectedLocked(op, pin) != nil {
		return d.fail(op, hsm.ErrNotLoggedIn, "the token rejected this PIN before, so it was not sent again: use the PIN that its owner has set")
	}
	tries, err := d.triesLocked(op)
	if err != nil {
		return err
	}
	if tries.User == 0 || tries.User == 1 {
		return d.fail(op, hsm.ErrNotLoggedIn, words.Count(tries.User, "try of the PIN is", "tries of the PIN are")+" left: log in by hand")
	}
	err = d.sendSecretsLocked(op, reqLogin, pin)
	var pinErr *hsm.PINError
	if errors.As(err, &pinErr) {
		d.pins.rejected = d.pins.hash(pin)
		return d.fail(op, hsm.ErrNotLoggedIn, "the token rejected the PIN: use the one that its owner has set")
	}
	if err != nil {
		return err
	}
	info, err := d.infoLocked(op)
	if err != nil {
		return err
	}
	if info.State == hsm.NoBackup && !wasLoggedIn {
		d.pins.user = pin.Clone()
		return d.fail(op, hsm.ErrWrongState, "its record is gone, but it has keys of a node: "+
			"see which they are, and initialise it again with this login, or delete them with the vendor's tool")
	}
	_, err = d.callLocked(op, request{kind: reqReset, number: uint32(shares), parts: [][]byte{[]byte(label)}})
	if err == errClosed {
		err = d.fail(op, hsm.ErrGone, "")
	}
	return err
}

// ImportShare adds a share to the earlier ones, in this process. After the last share, the
// token gets the wrapping key derived from their sum, and the sum is wiped.
func (d *Device) ImportShare(ctx context.Context, share *hsm.Secret) (status hsm.DKEKStatus, err error) {
	const op = "import share"
	done := make(chan hsm.DKEKStatus, 1)
	err = d.exclusivelyWith(ctx, op, []*secret.Bytes{share}, func(copies []*secret.Bytes) error {
		status, err := d.dkekStatusLocked(op)
		switch {
		case err != nil:
			return err
		case status.Shares == 0:
			return d.fail(op, hsm.ErrNoBackup, "initialise it first")
		case status.Missing == 0:
			return d.fail(op, hsm.ErrTooManyShares, "")
		case copies[0].Len() != hsm.ShareSize:
			return d.fail(op, hsm.ErrBadInput, fmt.Sprintf("a share has %d bytes", hsm.ShareSize))
		case d.pending == nil && d.options.Initialised: // no SO-PIN is needed, and no share is there yet
			d.pending = newPendingDKEK(nil, status.Shares)
		case d.pending == nil:
			return d.fail(op, hsm.ErrWrongState, "the shares were lost with the process that initialised the token: repeat the ceremony or the enrolment")
		}
		d.pending.sum.With(func(sum []byte) {
			copies[0].With(func(p []byte) { subtle.XORBytes(sum, sum, p) })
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

// provisionLocked gives the token its wrapping key. Even if that fails, these shares are not used
// again.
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
	if slices.Contains(d.about.Capabilities.BlobKinds, hsm.BlobYubiHSM) {
		wrapping.Wipe()
		wrapping = keys.YubiHSMKey()
	}
	defer wrapping.Wipe()
	err = withSecretParts(func(parts ...[]byte) error {
		_, err := d.callLocked(op, request{kind: reqProvision, number: uint32(pending.shares), parts: append(parts, kcv[:])})
		return err
	}, pending.soPIN, d.pins.user, wrapping)
	if err == errClosed {
		return d.fail(op, hsm.ErrGone, "initialise it again")
	}
	return err
}

// dkekStatusLocked is DKEK for an operation that runs alone.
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
	if err == nil {
		err = parse(parts, &status)
	}
	return d.countPendingLocked(status), err
}

// countPendingLocked corrects the number of missing shares by those that are only in this process.
func (d *Device) countPendingLocked(status hsm.DKEKStatus) hsm.DKEKStatus {
	if d.pending != nil && status.Missing > 0 {
		status.Missing = d.pending.missing
	}
	return status
}

// DKEK reports how many shares were imported, and the check value of the token's wrapping key.
func (d *Device) DKEK(ctx context.Context) (hsm.DKEKStatus, error) {
	const op = "DKEK status"
	var status hsm.DKEKStatus
	parts, err := d.call(ctx, op, request{kind: reqDKEK})
	if err == nil {
		err = parse(parts, &status)
	}
	if err != nil || status.Missing == 0 {
		return status, err
	}
	done := make(chan hsm.DKEKStatus, 1)
	if err := d.exclusively(ctx, func() error { done <- d.countPendingLocked(status); return nil }); err != nil {
		return hsm.DKEKStatus{}, err
	}
	return <-done, nil
}
