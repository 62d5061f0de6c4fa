//go:build pkcs11 && linux

package pkcs11_test

import (
	"crypto"
	"crypto/sha256"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testyubihsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// usesOneSession checks that the driver has left none of the device's 16 sessions to expire.
func (y yubiHSM) usesOneSession() {
	y.Helper()
	if sessions := y.standIn.Sessions(); sessions != 1 {
		y.Errorf("%d sessions are open, want 1", sessions)
	}
}

// The driver counts other programs' keys, and neither lists nor deletes their objects.
func TestYubiHSMWithItsOwnersKeys(t *testing.T) {
	y, ctx := addYubiHSM(t, testyubihsm.NewHost(t)), t.Context()
	ownersKeys := y.standIn.AddOwnersObjects()
	before := y.standIn.Labels()
	y.begin()
	made, _ := y.makes(1, hsm.AES256)
	y.restart()
	y.shows(1)
	y.works(1, made)
	if info, err := y.device.Info(ctx); err != nil || info.HiddenKeys != ownersKeys {
		t.Errorf("%d hidden keys, want %d: %v", info.HiddenKeys, ownersKeys, err)
	}

	must(t, y.device.Close())
	y.begin()
	y.shows()
	isDrivers := func(label string) bool { return strings.HasPrefix(label, "keycustodian") }
	if after := slices.DeleteFunc(y.standIn.Labels(), isDrivers); !slices.Equal(after, before) {
		t.Errorf("the owner has %q, and had %q", after, before)
	}
}

// Wherever the objects or the storage run out, the driver reports a full device, and loses no key.
func TestYubiHSMThatItsOwnerFills(t *testing.T) {
	y, ctx := newYubiHSM(t), t.Context()
	_, absentBlob := y.makes(2, hsm.ECDSAP256)
	must(t, y.device.Delete(ctx, 2))
	made, blob := y.makes(1, hsm.ECDSAP256)
	before := y.standIn.Labels()
	for _, fill := range []func(room int) func(){y.standIn.Fill, y.standIn.FillStorage} {
		for room := range 2 { // each of these operations stores two objects
			undo := fill(room)
			_, err := y.device.Generate(ctx, 2, hsm.ECDSAP256, sameKey)
			wants(t, err, hsm.ErrFull)
			for _, blob := range [][]byte{absentBlob, blob} {
				_, err = y.device.Unwrap(ctx, 2, blob, sameKey)
				wants(t, err, hsm.ErrFull)
			}
			y.shows(1)
			y.works(1, made)
			undo()
		}
	}
	_, err := y.device.Unwrap(ctx, 2, absentBlob, sameKey)
	must(t, err)
	must(t, y.device.Delete(ctx, 2))
	y.holds(before)
}

func TestUnpluggedYubiHSM(t *testing.T) {
	y, ctx := newYubiHSM(t), t.Context()
	made, _ := y.makes(1, hsm.ECDSAP256)
	for name, call := range map[string]func() error{
		"Info":     func() error { _, err := y.device.Info(ctx); return err },
		"List":     func() error { _, err := y.device.List(ctx); return err },
		"Generate": func() error { _, err := y.device.Generate(ctx, 2, hsm.AES128, sameKey); return err },
		"Sign":     func() error { return sign(ctx, y.device) },
	} {
		y.standIn.Unplug()
		for range 2 {
			if err := call(); !errors.Is(err, hsm.ErrGone) {
				t.Errorf("%s: got %v, want %v", name, err, hsm.ErrGone)
			}
		}
		y.standIn.Replug()
		y.works(1, made)
	}
	y.standIn.Unplug() // and returned before the driver notices
	y.standIn.Replug()
	y.works(1, made)
	y.shows(1)
	y.usesOneSession()
}

// The driver continues after its session has expired, even if another program now has that session's ID.
func TestIdleYubiHSM(t *testing.T) {
	y, ctx := newYubiHSM(t), t.Context()
	made, _ := y.makes(1, hsm.ECDSAP256)
	y.standIn.Idle(testyubihsm.SessionTimeout)
	if sessions := y.standIn.Sessions(); sessions != 0 {
		t.Fatalf("%d sessions have not expired", sessions)
	}
	y.works(1, made)

	y.standIn.Idle(testyubihsm.SessionTimeout)
	other := open(t, y.options)
	must(t, other.Login(ctx, text(y.pin)))
	y.makes(2, hsm.AES128)
	must(t, sign(ctx, other))

	y.standIn.Idle(testyubihsm.SessionTimeout)
	must(t, y.device.Login(ctx, text(y.pin)))
	y.shows(1, 2)
}

// Each reconnection ends the previous session, which would otherwise remain until it expires.
func TestYubiHSMBehindAFlakyConnector(t *testing.T) {
	y := newYubiHSM(t)
	made, _ := y.makes(1, hsm.ECDSAP256)
	for range 3 {
		y.standIn.LoseNextMessage()
		y.works(1, made)
	}
	y.usesOneSession()
}

func TestYubiHSMWithoutAFreeSession(t *testing.T) {
	y, ctx := addYubiHSM(t, testyubihsm.NewHost(t)), t.Context()
	y.standIn.OccupySessions()
	y.device = open(t, y.options)
	wants(t, y.device.Login(ctx, text(y.pin)), hsm.ErrInUse)
	y.standIn.Idle(testyubihsm.SessionTimeout)
	must(t, y.device.Login(ctx, text(y.pin)))
}

func TestYubiHSMWithoutThatAuthenticationKey(t *testing.T) {
	y := newYubiHSM(t)
	if err := y.device.Login(t.Context(), text("0002password")); !errors.As(err, new(*hsm.PINError)) {
		t.Errorf("got %v, want a rejected PIN", err)
	}
}

// The module reports invalid padding as a fault of the device. If the driver reconnected each time, a client could
// use up the device's sessions.
func TestBadCiphertextsInAYubiHSM(t *testing.T) {
	y := newYubiHSM(t)
	made, _ := y.makes(1, hsm.RSA2048)
	ciphertext := make([]byte, 2048/8) // zero decrypts to zero
	for _, options := range []hsm.DecryptOptions{{Scheme: hsm.PKCS1v15}, {Scheme: hsm.OAEP, Hash: crypto.SHA256}} {
		for range 10 {
			_, err := y.device.Decrypt(t.Context(), 1, ciphertext, options)
			wants(t, err, hsm.ErrDecryption)
		}
	}
	y.works(1, made)
	y.usesOneSession()
}

// A YubiHSM adds a DigestInfo to any input that has the size of a digest, and so would sign something else.
func TestYubiHSMSignsNoBareDigest(t *testing.T) {
	y := newYubiHSM(t)
	y.makes(1, hsm.RSA2048)
	_, err := y.device.Sign(t.Context(), 1, make([]byte, sha256.Size), hsm.SignOptions{Scheme: hsm.PKCS1v15})
	wants(t, err, hsm.ErrUnsupported)
}

// The largest key, and its saved copy, fit into the device's messages.
func TestBackupOfTheLargestKeyInAYubiHSM(t *testing.T) {
	y := newYubiHSM(t)
	made, blob := y.makes(1, hsm.RSA4096)
	_, err := y.device.Unwrap(t.Context(), 2, blob, sameKey)
	must(t, err)
	y.works(2, made)
}

func TestAYubiHSMPINWithoutItsKeyNumber(t *testing.T) {
	y := newYubiHSM(t)
	wants(t, y.device.Login(t.Context(), text("password")), hsm.ErrBadPINFormat)
}

// A device without an enrolment may replace one that has one, and must then load its keys.
func TestAYubiHSMOffersItsCurvesWithoutAnEnrolment(t *testing.T) {
	y := newYubiHSM(t)
	for i, keyType := range []hsm.KeyType{hsm.ECDSABrainpoolP256r1, hsm.ECDSABrainpoolP512r1, hsm.ECDSASecp256k1} {
		y.makes(hsm.Slot(i+1), keyType)
	}
}
