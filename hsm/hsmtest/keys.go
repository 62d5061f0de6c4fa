package hsmtest

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rsa"
	"errors"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// testKeys tests one key of each type from its creation to its deletion. Each is made only once,
// since an RSA key takes seconds, and minutes on a card.
func (s Suite) testKeys(t *testing.T) {
	dkek := random(hsm.ShareSize)
	b := s.openReady(t, bytes.Clone(dkek))
	var second *harness
	if s.Peer != nil {
		second = Suite{Open: s.Peer}.openReady(t, bytes.Clone(dkek))
	} else if !s.Single {
		second = s.openReady(t, bytes.Clone(dkek))
	}
	for _, keyType := range s.Types {
		t.Run(string(keyType), func(t *testing.T) {
			b := &harness{Device: b.Device, t: t, soPIN: b.soPIN, dkek: dkek}
			if !b.Capabilities().Supports(keyType) {
				_, err := b.Generate(t.Context(), 1, keyType, hsm.Attributes{})
				b.wantErr(err, hsm.ErrUnsupported, "a type that the device does not claim")
				var known *hsm.Error
				if errors.As(err, &known) && (known.Device == "" || known.Detail == "") {
					t.Errorf("the refusal names no device, or not what it can do: %v", err)
				}
				return
			}
			if !b.Capabilities().Makes(keyType) {
				_, err := b.Generate(t.Context(), 1, keyType, hsm.Attributes{})
				b.wantErr(err, hsm.ErrUnsupported, "a type of which the device only holds keys")
			}
			var other *harness
			if second != nil && (s.Peer == nil || second.Capabilities().Supports(keyType)) {
				other = &harness{Device: second.Device, t: t}
			}
			b.checkLifecycle(keyType, other)
		})
	}
}

func (b *harness) checkLifecycle(keyType hsm.KeyType, second *harness) {
	made := b.generate(1, keyType)
	b.checkKeySize(made)
	b.checkOperations(made)
	for _, kind := range b.Capabilities().BlobKinds {
		made = b.checkRoundTrip(made, kind, second)
	}
	b.must(b.Delete(b.t.Context(), made.Slot), "Delete")
}

// checkRoundTrip exports a key as one kind of blob, and restores it into another slot and through a
// second device. It returns the key as it is in the device afterwards.
func (b *harness) checkRoundTrip(made hsm.Object, kind string, second *harness) hsm.Object {
	t, ctx, keyType := b.t, b.t.Context(), made.Type
	blob, err := b.Wrap(ctx, made.Slot, kind)
	b.must(err, "Wrap as "+kind)
	b.checkBlob(made, kind, blob)
	_, err = b.Unwrap(ctx, made.Slot, blob, hsm.Attributes{})
	b.wantErr(err, hsm.ErrSlotUsed, "Unwrap into a used slot")
	proof := b.fingerprint(made)

	b.must(b.Delete(ctx, made.Slot), "Delete")
	if objects := b.list(); len(objects) != 0 {
		t.Fatalf("%d keys after Delete", len(objects))
	}
	b.checkTypeMismatch(keyType, blob)
	back, err := b.Unwrap(ctx, made.Slot+4, blob, hsm.Attributes{Label: "back", Type: keyType})
	b.must(err, "Unwrap of "+kind)
	b.wantSameKey(back, made, proof)
	b.checkOperations(back)
	if second == nil {
		return back
	}

	b.must(b.Delete(ctx, back.Slot), "Delete")
	moved, err := second.Unwrap(ctx, 3, blob, hsm.Attributes{Type: keyType})
	second.must(err, "Unwrap on a second device")
	second.wantSameKey(moved, made, proof)
	second.checkOperations(moved)
	// A blob from the second device can be restored too.
	if blob, err = second.Wrap(ctx, 3, kind); err != nil {
		t.Fatal(err)
	}
	second.must(second.Delete(ctx, 3), "Delete")
	back, err = b.Unwrap(ctx, made.Slot, blob, hsm.Attributes{Type: keyType})
	b.must(err, "Unwrap of the second device's blob")
	b.wantSameKey(back, made, proof)
	return back
}

// checkTypeMismatch checks that a blob is refused if the host names another type of key than the
// blob holds. AES-192 and AES-256 are exempt, since their blobs look alike.
func (b *harness) checkTypeMismatch(keyType hsm.KeyType, blob []byte) {
	b.t.Helper()
	for _, other := range []hsm.KeyType{hsm.RSA1024, hsm.ECDSAP256, hsm.AES128, hsm.AES256} {
		if other == keyType || keyType == hsm.AES192 && other == hsm.AES256 {
			continue
		}
		_, err := b.Unwrap(b.t.Context(), 5, blob, hsm.Attributes{Type: other})
		b.wantErr(err, hsm.ErrBadBlob, "Unwrap of a key as one of type "+string(other))
	}
	if objects := b.list(); len(objects) != 0 {
		b.t.Errorf("%d keys after blobs that hold another type", len(objects))
	}
}

// checkKeySize checks an object's public key against its type.
func (b *harness) checkKeySize(object hsm.Object) {
	b.t.Helper()
	bits := 0
	switch public := object.Public.(type) {
	case *rsa.PublicKey:
		bits = public.N.BitLen()
	case *ecdsa.PublicKey:
		bits = public.Curve.Params().BitSize
	case ed25519.PublicKey:
		bits = 8 * len(public)
	case *mldsa.PublicKey:
		bits = 8 * len(public.Bytes())
	case nil:
		if object.Type.Symmetric() {
			return
		}
	}
	if bits != object.Type.Bits() {
		b.t.Errorf("a %s key has the public key %T of %d bits", object.Type, object.Public, bits)
	}
}

// fingerprint returns a value that tells symmetric keys apart, since they have no public key.
func (b *harness) fingerprint(object hsm.Object) []byte {
	b.t.Helper()
	if !object.Type.Symmetric() {
		return nil
	}
	if object.Type.Family() == hsm.FamilyHMAC {
		return b.sign(object.Slot, []byte("which key is this"), hsm.SignOptions{Scheme: hsm.HMAC, Hash: crypto.SHA256})
	}
	mac, err := b.CMAC(b.t.Context(), object.Slot, []byte("which key is this"))
	b.must(err, "CMAC")
	return mac
}

// wantSameKey checks that the object is the key that was made, and that the device lists it.
func (b *harness) wantSameKey(object, made hsm.Object, proof []byte) {
	b.t.Helper()
	if object.Type != made.Type || !keytype.PublicKeysEqual(object.Public, made.Public) {
		b.t.Fatalf("%s came back as another key: %s", made.Type, object.Type)
	}
	if !bytes.Equal(b.fingerprint(object), proof) {
		b.t.Fatalf("%s came back as another key", made.Type)
	}
	objects := b.list()
	if len(objects) != 1 || objects[0].Slot != object.Slot || objects[0].Type != made.Type ||
		!keytype.PublicKeysEqual(objects[0].Public, made.Public) {
		b.t.Fatal("List does not show the key that came back")
	}
}

// checkBlob opens a blob without the device: the DKEK and the blob are enough to get the key.
func (b *harness) checkBlob(object hsm.Object, kind string, blob []byte) {
	b.t.Helper()
	if got := kindOf(blob); got != kind {
		b.t.Errorf("Wrap as %s wrote a blob of kind %s", kind, got)
	}
	if kind == hsm.BlobYubiHSM { // only a YubiHSM can decrypt it
		return
	}
	key, err := keyblob.Unwrap(hsm.NewSecret(bytes.Clone(b.dkek)), blob)
	b.must(err, "opening the blob under the DKEK")
	if !keytype.PublicKeysEqual(key.Public(), object.Public) {
		b.t.Error("the blob holds another key")
	}
	if raw, ok := key.(keyblob.HMAC); ok {
		b.checkHMAC(object, raw.Key)
	}
}

func kindOf(blob []byte) string {
	switch {
	case keyblob.IsTokenBlob(blob):
		return hsm.BlobPKCS11
	case keyblob.IsYubiHSMBlob(blob):
		return hsm.BlobYubiHSM
	}
	return hsm.BlobSmartCardHSM
}

// testBlobs checks that bad blobs are refused before anything changes.
func (s Suite) testBlobs(t *testing.T) {
	b := s.openReady(t, nil)
	ctx := t.Context()
	b.generate(1, s.fastKeyType(b))
	blob, err := b.Wrap(ctx, 1, "")
	b.must(err, "Wrap")
	again, err := b.Wrap(ctx, 1, "")
	b.must(err, "Wrap")
	first := b.Capabilities().BlobKinds[0]
	if kindOf(blob) != first {
		t.Errorf("Wrap wrote a blob of kind %s, and the device names %s first", kindOf(blob), first)
	}
	if always := first == hsm.BlobPKCS11; bytes.Equal(blob, again) != always {
		t.Errorf("two blobs of one key are equal: %v, and of kind %s it is %v", !always, first, always)
	}
	_, err = b.Wrap(ctx, 1, "none")
	b.wantErr(err, hsm.ErrUnsupported, "Wrap as an unknown kind")
	b.checkUnsupportedKinds()
	refuse := func(blob []byte, want error, what string) {
		t.Helper()
		_, err := b.Unwrap(ctx, 2, blob, hsm.Attributes{})
		b.wantErr(err, want, what)
	}
	refuse(nil, hsm.ErrBadBlob, "no blob")
	refuse(random(7), hsm.ErrBadBlob, "7 bytes")
	refuse(blob[:len(blob)-1], hsm.ErrBadBlob, "a blob cut short")
	refuse(append(bytes.Clone(blob), 0), hsm.ErrBadBlob, "a blob with a byte more")
	for _, i := range []int{8, 20, len(blob) / 2, len(blob) - 17, len(blob) - 1} {
		bad := bytes.Clone(blob)
		bad[i] ^= 1
		refuse(bad, hsm.ErrBadBlob, "a flipped bit")
	}
	foreign := bytes.Clone(blob)
	foreign[0] ^= 1 // the first byte of the KCV
	refuse(foreign, hsm.ErrWrongDKEK, "a blob with another KCV")
	if objects := b.list(); len(objects) != 1 {
		t.Errorf("%d keys after refused blobs, want 1", len(objects))
	}

	// The same device under another DKEK.
	b.prepare(nil)
	refuse(blob, hsm.ErrWrongDKEK, "a blob under the former DKEK")
	if objects := b.list(); len(objects) != 0 {
		t.Errorf("%d keys after a refused blob, want none", len(objects))
	}
}

// checkUnsupportedKinds checks that good blobs are refused if the device does not support their kind.
func (b *harness) checkUnsupportedKinds() {
	b.t.Helper()
	keys, err := keyblob.NewKeys(hsm.NewSecret(bytes.Clone(b.dkek)))
	b.must(err, "NewKeys")
	defer keys.Wipe()
	for kind, wrap := range map[string]func(keyblob.PrivateKey) ([]byte, error){
		hsm.BlobSmartCardHSM: keys.Wrap, hsm.BlobPKCS11: keys.WrapForToken,
	} {
		if slices.Contains(b.Capabilities().BlobKinds, kind) {
			continue
		}
		blob, err := wrap(keyblob.AES{Key: random(32)})
		b.must(err, "wrapping a key as "+kind)
		_, err = b.Unwrap(b.t.Context(), 2, blob, hsm.Attributes{Type: hsm.AES256})
		b.wantErr(err, hsm.ErrUnsupported, "a blob of kind "+kind)
	}
}
