package standalone

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// Provision initialises an empty device, loads key into it as its DKEK, and leaves it logged in. token is the device
// together with the sources of its PIN and SO-PIN. The device retains its label, but its limit of PIN tries is reset
// to the default. The caller must wipe key, and nothing else may use the device during the call.
//
// If the device already has this DKEK, Provision only logs in, so an interrupted call can be repeated.
//
// Otherwise, Provision erases nothing and returns an error that wraps [hsm.ErrWrongState] if:
//
//   - the device has any key, other object or DKEK share; or
//   - the device is a card that was initialised without DKEK shares.
//
// To erase such a device on purpose, run nodectl device init.
//
// A card can have additional key domains, which are groups of keys with a DKEK of their own. Provision does not detect
// such a DKEK on a card that has no keys.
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
		return token.Sync(ctx) // an interrupted call may not have made the DKEK durable
	}

	// Initialisation erases the device, so check that it is empty.
	objects, err := listObjects(ctx, token.Device)
	if err != nil {
		return err
	}
	info, err := token.Info(ctx)
	if err != nil {
		return err
	}
	// Even without keys, the device may have the last copy of a DKEK or share that existing backups need.
	hasShares := status.Missing < status.Shares // at least one of the expected shares has been imported
	// A card that was initialised without DKEK shares is in the state NoBackup. It may use key domains instead, which
	// the driver cannot list.
	mayHaveDomains := info.Kind == "smartcard-hsm" && info.State == hsm.NoBackup
	if len(objects) > 0 || hasShares || mayHaveDomains {
		return cause.DeviceNotBlank.New("standalone: provision: %w: the device may be in use, so nothing was erased. "+
			"It contains keys, other objects or shares of a different DKEK, or another program has set it up",
			hsm.ErrWrongState)
	}
	return initialiseWithDKEK(ctx, token, info.Label, pin, key) // a URI may identify the device by its label
}

// listObjects returns the objects in a device. The driver reports a card without a user PIN as not initialised,
// although the card may have objects. listObjects then falls back to Peek, which needs no login.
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
	// Ignore a failure to fetch the SO-PIN if the device needs none, as is the case for a PKCS #11 token that its
	// owner has already initialised.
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
		return fmt.Errorf("standalone: provision: the device reports the key check value %x, not %v: "+
			"it does not have the intended DKEK, so do not create keys in it", status.KCV, want)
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
