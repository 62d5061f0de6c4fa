//go:build pkcs11 && linux

package pkcs11_test

import (
	"bytes"
	"errors"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testyubihsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// yubiHSM is a stand-in for a YubiHSM 2, which the driver reaches through Yubico's module.
type yubiHSM struct {
	*tokenLife
	standIn *testyubihsm.Device
}

// addYubiHSM returns a device in its factory state, which is not open yet.
func addYubiHSM(t *testing.T, host *testyubihsm.Host) yubiHSM {
	t.Helper()
	standIn := host.AddDevice(t)
	options := pkcs11.Options{Module: host.Module, Serial: standIn.Serial(), Initialised: true, Types: hsm.KeyTypes()}
	return yubiHSM{&tokenLife{T: t, pin: testyubihsm.PIN, options: options}, standIn}
}

// newYubiHSM returns a device that has the DKEK of tests.
func newYubiHSM(t *testing.T) yubiHSM {
	t.Helper()
	y := addYubiHSM(t, testyubihsm.NewHost(t))
	y.begin()
	return y
}

func (l *tokenLife) makes(slot hsm.Slot, keyType hsm.KeyType) (hsm.Object, []byte) {
	l.Helper()
	made, err := l.device.Generate(l.Context(), slot, keyType, hsm.Attributes{Label: "a key", Tag: []byte("a tag")})
	must(l, err)
	blob, err := l.device.Wrap(l.Context(), slot, "")
	must(l, err)
	return made, blob
}

// shows checks which slots the device lists.
func (l *tokenLife) shows(slots ...hsm.Slot) {
	l.Helper()
	objects, err := l.device.List(l.Context())
	if err != nil || len(objects) != len(slots) {
		l.Errorf("%d keys in slots %v (%v): %+v", len(objects), slots, err, objects)
		return
	}
	for i, object := range objects {
		if object.Slot != slots[i] || object.Label != "a key" || string(object.Tag) != "a tag" {
			l.Errorf("slot %d has %+v", slots[i], object)
		}
	}
}

// killAtNextImport kills the helper process while it waits for the device to unwrap a key.
func (y yubiHSM) killAtNextImport() {
	y.Helper()
	pids := helpers(y)
	if len(pids) != 1 {
		y.Fatalf("helper processes %v, want one", pids)
	}
	pid, err := strconv.Atoi(pids[0])
	must(y, err)
	y.standIn.RejectImports(1, func() {
		if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
			y.Error(err)
		}
	})
}

// holds checks the labels of all objects in the device.
func (y yubiHSM) holds(want []string) {
	y.Helper()
	if got := y.standIn.Labels(); !slices.Equal(got, want) {
		y.Errorf("the device holds %q, want %q", got, want)
	}
}

var sameKey = hsm.Attributes{Label: "a key", Tag: []byte("a tag")}

// A YubiHSM holds no second copy of a key. A host can test the backup all the same: the key comes back
// from it while two slots show it, and it stays until both are empty.
func TestBackupOfAKeyInAYubiHSM(t *testing.T) {
	one, ctx := newYubiHSM(t), t.Context()
	for i, keyType := range []hsm.KeyType{hsm.ECDSAP256, hsm.AES192, hsm.RSA2048} {
		slot, spare := hsm.Slot(1+2*i), hsm.Slot(2+2*i)
		made, blob := one.makes(slot, keyType)
		imports := one.standIn.Imports()
		one.standIn.RejectImports(1, nil)
		_, err := one.device.Unwrap(ctx, spare, blob, sameKey)
		if wants(t, err, hsm.ErrBadBlob); one.standIn.Imports() == imports {
			t.Error("nothing was unwrapped")
		}
		one.works(slot, made) // it came back from its own wrapped form

		back, err := one.device.Unwrap(ctx, spare, blob, sameKey)
		if err != nil || back.Type != keyType || back.Slot != spare {
			t.Fatalf("%+v, %v", back, err)
		}
		one.works(slot, made)
		one.works(spare, made)
		must(t, one.device.Delete(ctx, slot))
		one.works(spare, made)
		imports = one.standIn.Imports()
		_, err = one.device.Unwrap(ctx, slot, blob, sameKey)
		if must(t, err); one.standIn.Imports() != imports {
			t.Error("a proven blob was proven again")
		}
		one.restart()
		one.works(slot, made)
		must(t, one.device.Delete(ctx, slot))
		must(t, one.device.Delete(ctx, spare))
		one.shows()
	}
}

// Uses of a key do not fail while it is deleted and restored.
func TestUsesWhileAKeyIsAway(t *testing.T) {
	one, ctx := newYubiHSM(t), t.Context()
	made, _ := one.makes(1, hsm.ECDSAP256)
	other, _ := one.makes(2, hsm.AES256)
	var users sync.WaitGroup
	for range 4 {
		users.Go(func() {
			for range 25 {
				one.works(1, made)
				one.works(2, other)
			}
		})
	}
	for i := range 10 {
		slot := hsm.Slot(1 + i%2)
		blob, err := one.device.Wrap(ctx, slot, "")
		if err == nil {
			_, err = one.device.Unwrap(ctx, 9, blob, sameKey)
		}
		if err == nil {
			err = one.device.Delete(ctx, 9)
		}
		if err != nil {
			t.Errorf("slot %d: %v", slot, err)
		}
	}
	users.Wait()
}

// A key that the YubiHSM does not restore is no key for a host, and leaves nothing there.
func TestKeyThatAYubiHSMDoesNotRestore(t *testing.T) {
	one, ctx := newYubiHSM(t), t.Context()
	before := one.standIn.Labels()
	_, blob := one.makes(1, hsm.ECDSAP521)
	one.standIn.RejectImports(2, nil)
	_, err := one.device.Unwrap(ctx, 2, blob, sameKey)
	wants(t, err, hsm.ErrUnsupported)
	one.shows()
	wants(t, one.device.Delete(ctx, 1), hsm.ErrNoKey)
	one.makes(3, hsm.ECDSAP256)
	must(t, one.device.Delete(ctx, 3))
	one.holds(before)
}

// A trial says whether a YubiHSM can hold a DKEK, and leaves nothing there. Without initialised=yes, its
// owner's keys stay, and the error says what to do.
func TestTrialOfAYubiHSM(t *testing.T) {
	const pin = testyubihsm.PIN
	l := addYubiHSM(t, testyubihsm.NewHost(t))
	l.options.Initialised = false
	before := l.standIn.Labels()
	l.device = open(t, l.options)
	wants(t, l.device.TryDKEK(t.Context()), hsm.ErrNotLoggedIn)
	must(t, l.device.Login(t.Context(), text(pin)))
	must(t, l.device.TryDKEK(t.Context()))
	l.standIn.RejectImports(1, nil)
	wants(t, l.device.TryDKEK(t.Context()), hsm.ErrWrapsNothing)
	err := l.device.Initialise(t.Context(), hsm.InitOptions{SOPIN: text(pin), PIN: text(pin), Shares: 1})
	if wants(t, err, hsm.ErrUnsupported); err != nil && !strings.Contains(err.Error(), "initialised=yes") {
		t.Error(err)
	}
	l.holds(before)
}

// If the process ends while a key is away to be restored from its backup, the next login brings it back.
func TestKilledWhileAKeyIsAway(t *testing.T) {
	one := newYubiHSM(t)
	for i, keyType := range []hsm.KeyType{hsm.ECDSAP256, hsm.AES256, hsm.RSA2048} {
		slot := hsm.Slot(1 + i)
		made, blob := one.makes(slot, keyType)
		one.killAtNextImport()
		if _, err := one.device.Unwrap(t.Context(), 9, blob, sameKey); err == nil {
			t.Fatal("the restore was not interrupted")
		}
		one.works(slot, made)
		one.works(9, made)
		must(t, one.device.Delete(t.Context(), 9))
	}
	one.shows(1, 2, 3)
}

// Two keys of different devices may have the same object number. A device holds one of them, and says
// which key is in the way of the other.
func TestKeysWithTheSameNumber(t *testing.T) {
	host := testyubihsm.NewHost(t)
	one, two, ctx := addYubiHSM(t, host), addYubiHSM(t, host), t.Context()
	one.begin()
	two.begin()
	made, blob := one.makes(1, hsm.ECDSAP256)
	other, _ := two.makes(1, hsm.ECDSAP256)
	parsed, err := keyblob.ParseYubiHSMBlob(blob)
	must(t, err)
	parsed.Public = other.Public // as if it were the other key: the number decides
	for range 2 {
		_, err = two.device.Unwrap(ctx, 7, blob, sameKey)
		must(t, err)
		two.works(7, made)
		forged, err := parsed.Bytes()
		must(t, err)
		_, err = two.device.Unwrap(ctx, 8, forged, sameKey)
		var clash *hsm.ClashError
		if !errors.As(err, &clash) || clash.Slot != 7 {
			t.Errorf("%v", err)
		}
		two.shows(1, 7)
		must(t, two.device.Delete(ctx, 7))
	}
	forged, err := parsed.Bytes()
	must(t, err)
	_, err = two.device.Unwrap(ctx, 8, forged, sameKey)
	wants(t, err, hsm.ErrBadBlob)
	two.shows(1)
	two.works(1, other)
}

// Blobs of other kinds of device are refused as such, and a damaged one as damaged. Nothing remains.
func TestForeignBlobsInAYubiHSM(t *testing.T) {
	one := newYubiHSM(t)
	_, blob := one.makes(1, hsm.AES128)
	must(t, one.device.Delete(t.Context(), 1))
	keys, err := keyblob.NewKeys(dkek())
	must(t, err)
	defer keys.Wipe()
	key := keyblob.AES{Key: make([]byte, 16)}
	card, err := keys.Wrap(key)
	must(t, err)
	token, err := keys.WrapForToken(key)
	must(t, err)
	damaged, renamed, foreign := bytes.Clone(blob), bytes.Clone(blob), bytes.Clone(blob)
	damaged[len(damaged)-1] ^= 1
	renamed[11] ^= 1 // its object number
	foreign[0] ^= 1
	for _, c := range []struct {
		blob []byte
		want error
	}{
		{card, hsm.ErrUnsupported}, {token, hsm.ErrUnsupported},
		{damaged, hsm.ErrBadBlob}, {renamed, hsm.ErrBadBlob}, {foreign, hsm.ErrWrongDKEK}, {nil, hsm.ErrBadBlob},
	} {
		_, err := one.device.Unwrap(t.Context(), 1, c.blob, sameKey)
		wants(t, err, c.want)
	}
	one.shows()
	_, err = one.device.Unwrap(t.Context(), 1, blob, sameKey)
	must(t, err)
	again, err := one.device.Wrap(t.Context(), 1, hsm.BlobYubiHSM) // as a node does with an imported key
	must(t, err)
	_, err = one.device.Unwrap(t.Context(), 2, again, sameKey)
	must(t, err)
	one.shows(1, 2)
	_, err = one.device.Wrap(t.Context(), 1, hsm.BlobPKCS11)
	wants(t, err, hsm.ErrUnsupported)
}

// A YubiHSM holds as many keys as it says. Then it is full, and has room again after a deletion.
func TestFullYubiHSM(t *testing.T) {
	one, ctx := newYubiHSM(t), t.Context()
	if random, err := one.device.Random(ctx, 5000); err != nil || len(random) != 5000 {
		t.Errorf("%d random bytes, %v", len(random), err)
	}
	info, err := one.device.Info(ctx)
	must(t, err)
	for slot := range hsm.Slot(info.Slots) {
		_, err := one.device.Generate(ctx, 1+slot, hsm.AES128, sameKey)
		must(t, err)
	}
	_, err = one.device.Generate(ctx, hsm.Slot(1+info.Slots), hsm.AES128, sameKey)
	wants(t, err, hsm.ErrBadSlot)
	must(t, one.device.Delete(ctx, 5))
	_, blob := one.makes(5, hsm.ECDSAP256)
	must(t, one.device.Delete(ctx, 6))
	_, err = one.device.Unwrap(ctx, 6, blob, sameKey)
	must(t, err)
}

func TestMalformedSavedKeyDoesNotBlockRestore(t *testing.T) {
	one := newYubiHSM(t)
	// The token lists objects in no fixed order, so write enough for some to precede the saved key.
	for _, suffix := range "0123456789ABCDEF" {
		one.standIn.PutData("keycustodian wrapped 3 0"+string(suffix), []byte("short"))
	}
	made, blob := one.makes(1, hsm.ECDSAP256)
	one.killAtNextImport()
	if _, err := one.device.Unwrap(t.Context(), 2, blob, sameKey); err == nil {
		t.Fatal("the restore was not interrupted")
	}
	one.works(1, made)
}
