package standalone

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// Provision initialises an empty device with the token's PINs, loads the DKEK key into it, and leaves it logged in.
// The device retains its label, but its limit of PIN tries is reset to the default. The caller must wipe key, and
// nothing else may use the device during the call.
//
// If the device already has this DKEK, Provision only logs in, so an interrupted call can be repeated. Otherwise, if
// the device has any key, other object or DKEK share, or is a card that was initialised without DKEK shares, nothing
// is erased and the error wraps [hsm.ErrWrongState]. To erase such a device on purpose, run nodectl device init.
// Provision does not detect a DKEK in an additional key domain of a card that has no keys.
//
// A device that was initialised before must have the token's PIN and SO-PIN. Do not retry after an [hsm.PINError].
func Provision(ctx context.Context, token hsm.Token, key *hsm.Secret) error {
	kcv := dkek.KCVOf(key)
	if key.Len() != dkek.Size || kcv.OfZeros() {
		return errors.New("standalone: the DKEK must have 32 bytes, and must not be wiped or all zeros")
	}
	pin, err := fetchPIN(ctx, token.PIN, "pin-source")
	if err != nil {
		return err
	}
	defer pin.Wipe()

	// A PKCS #11 token shows its keys only after a login. A blank device has no PIN yet.
	if err := token.Login(ctx, pin); err != nil && !errors.Is(err, hsm.ErrNotInitialised) {
		return err
	}
	status, err := token.DKEK(ctx)
	if err != nil && !errors.Is(err, hsm.ErrNotInitialised) {
		return err
	}
	if status.KCV == hsm.KCV(kcv) {
		return token.Sync(ctx)
	}
	objects, err := listObjects(ctx, token.Device)
	if err != nil {
		return err
	}
	info, err := token.Info(ctx)
	if err != nil {
		return err
	}
	// Even without keys, the device may have the last copy of a DKEK or share that existing backups need.
	hasShares := status.Missing < status.Shares
	// A card without DKEK shares may use key domains instead, which the driver cannot list.
	mayHaveDomains := info.Kind == "smartcard-hsm" && info.State == hsm.NoBackup
	if len(objects) > 0 || hasShares || mayHaveDomains {
		return fmt.Errorf("standalone: provision: %w: it has keys, other objects or shares of a different DKEK, "+
			"or another program has set it up; to erase it, run nodectl device init", hsm.ErrWrongState)
	}
	return initialiseWithDKEK(ctx, token, info.Label, pin, key) // a URI may identify the device by its label
}

// listObjects also lists the objects of a card without a user PIN, which the driver reports as not initialised.
func listObjects(ctx context.Context, device hsm.Device) ([]hsm.Object, error) {
	objects, err := device.List(ctx)
	if !errors.Is(err, hsm.ErrNotInitialised) {
		return objects, err
	}
	if peeker, ok := device.(hsm.Peeker); ok {
		if objects, err := peeker.Peek(ctx); !errors.Is(err, hsm.ErrUnsupported) {
			return objects, err
		}
	}
	return nil, nil
}

// initialiseWithDKEK erases the device, logs in, and imports key as the only share of its DKEK.
func initialiseWithDKEK(ctx context.Context, token hsm.Token, label string, pin, key *hsm.Secret) error {
	soPIN, err := fetchPIN(ctx, token.SOPIN, "so-pin-source")
	if err != nil && hsm.NeedsSOPIN(token.Device) {
		return err
	}
	defer soPIN.Wipe()
	if err := token.Initialise(ctx, hsm.InitOptions{Label: label, PIN: pin, SOPIN: soPIN, Shares: 1}); err != nil {
		return err
	}
	if err := token.Login(ctx, pin); err != nil {
		return err
	}
	status, err := token.ImportShare(ctx, key)
	if err != nil {
		return err
	}
	if want := dkek.KCVOf(key); status.KCV != hsm.KCV(want) {
		return fmt.Errorf("standalone: provision: the device reports the key check value %x, not %v", status.KCV, want)
	}
	return token.Sync(ctx)
}

// fetchPIN calls source. If there is none, the error names the URI parameter that sets it.
func fetchPIN(ctx context.Context, source hsm.Source, parameter string) (*hsm.Secret, error) {
	if source == nil {
		return nil, fmt.Errorf("standalone: %w: add %s=file:PATH to the device's URI", hsm.ErrNoSecret, parameter)
	}
	return source(ctx)
}
