package hsmtest

import (
	"bytes"
	"crypto"
	"crypto/aes"
	"crypto/cipher"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/hmac"
	_ "crypto/md5" // the hashes to test
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	_ "crypto/sha1"
	_ "crypto/sha256"
	_ "crypto/sha512"
	"errors"
	"math/big"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

var hashes = []crypto.Hash{crypto.MD5, crypto.SHA1, crypto.SHA224, crypto.SHA256, crypto.SHA384, crypto.SHA512}

// checkOperations tries everything that a key of this type can do, and some things that it cannot, and
// checks the results with Go's standard library.
func (b *harness) checkOperations(object hsm.Object) {
	b.t.Helper()
	switch public := object.Public.(type) {
	case *rsa.PublicKey:
		b.signRSA(object.Slot, public)
		b.decryptRSA(object.Slot, public)
	case *ecdsa.PublicKey:
		b.signECDSA(object.Slot, public)
		b.checkECDH(object.Slot, public)
	case ed25519.PublicKey:
		b.signEd25519(object.Slot, public)
	case *mldsa.PublicKey:
		b.signMLDSA(object.Slot, public)
	}
	if object.Type.Family() == hsm.FamilyAES {
		b.checkSealOpen(object.Slot)
		b.checkCMAC(object.Slot)
		b.mustNotSign(object.Slot, random(32), hsm.SignOptions{Scheme: hsm.HMAC, Hash: crypto.SHA256},
			"HMAC with an AES key")
	} else {
		_, err := b.CMAC(b.t.Context(), object.Slot, nil)
		b.wantErr(err, hsm.ErrBadInput, "CMAC with a key that is not AES")
		_, err = b.Seal(b.t.Context(), object.Slot, nil, nil)
		b.wantErr(err, hsm.ErrBadInput, "Seal with a key that is not AES")
	}
}

func (b *harness) sign(slot hsm.Slot, input []byte, options hsm.SignOptions) []byte {
	b.t.Helper()
	signature, err := b.Sign(b.t.Context(), slot, input, options)
	b.must(err, "Sign "+string(options.Scheme))
	return signature
}

func (b *harness) mustNotSign(slot hsm.Slot, input []byte, options hsm.SignOptions, what string) {
	b.t.Helper()
	_, err := b.Sign(b.t.Context(), slot, input, options)
	b.wantErr(err, hsm.ErrBadInput, "Sign "+what)
}

// refusesPaddingHash reports whether the device must refuse PSS and OAEP with this hash, as a YubiHSM does with some.
func (b *harness) refusesPaddingHash(hash crypto.Hash) bool {
	return slices.Contains(b.Capabilities().BlobKinds, hsm.BlobYubiHSM) && (hash == crypto.MD5 || hash == crypto.SHA224)
}

func (b *harness) signRSA(slot hsm.Slot, public *rsa.PublicKey) {
	b.t.Helper()
	for _, hash := range hashes {
		digest := random(hash.Size())
		signature := b.sign(slot, digest, hsm.SignOptions{Scheme: hsm.PKCS1v15, Hash: hash})
		if err := rsa.VerifyPKCS1v15(public, hash, digest, signature); err != nil {
			b.t.Errorf("PKCS#1 v1.5 with %v: %v", hash, err)
		}
		options := hsm.SignOptions{Scheme: hsm.PSS, Hash: hash}
		if 2*hash.Size()+2 > public.Size() {
			b.mustNotSign(slot, digest, options, "with a salt that does not fit")
			continue
		}
		if b.refusesPaddingHash(hash) {
			_, err := b.Sign(b.t.Context(), slot, digest, options)
			b.wantErr(err, hsm.ErrUnsupported, "PSS with "+hash.String())
			continue
		}
		signature = b.sign(slot, digest, options)
		if err := rsa.VerifyPSS(public, hash, digest, signature, &rsa.PSSOptions{SaltLength: hash.Size()}); err != nil {
			b.t.Errorf("PSS with %v: %v", hash, err)
		}
	}
	raw := random(public.Size() - 11)
	if err := rsa.VerifyPKCS1v15(public, 0, raw, b.sign(slot, raw, hsm.SignOptions{Scheme: hsm.PKCS1v15})); err != nil {
		b.t.Errorf("PKCS#1 v1.5 without DigestInfo: %v", err)
	}
	b.mustNotSign(slot, append(raw, 0), hsm.SignOptions{Scheme: hsm.PKCS1v15}, "more than the modulus takes")
	b.mustNotSign(slot, random(31), hsm.SignOptions{Scheme: hsm.PSS, Hash: crypto.SHA256}, "a digest too short")
	b.mustNotSign(slot, random(32), hsm.SignOptions{Scheme: hsm.PSS}, "PSS without a hash")
	b.mustNotSign(slot, random(32), hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256}, "ECDSA with an RSA key")
	b.mustNotSign(slot, random(32), hsm.SignOptions{Scheme: hsm.PKCS1v15, Hash: 99}, "with a hash that does not exist")
}

func (b *harness) signECDSA(slot hsm.Slot, public *ecdsa.PublicKey) {
	b.t.Helper()
	for _, hash := range hashes {
		digest := random(hash.Size())
		signature := b.sign(slot, digest, hsm.SignOptions{Scheme: hsm.ECDSA, Hash: hash})
		if !ecdsa.VerifyASN1(public, digest, signature) {
			b.t.Errorf("ECDSA with %v does not verify", hash)
		}
		digest[0] ^= 1
		if ecdsa.VerifyASN1(public, digest, signature) {
			b.t.Errorf("ECDSA with %v verifies for another digest", hash)
		}
	}
	b.mustNotSign(slot, random(31), hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256}, "a digest too short")
	b.mustNotSign(slot, random(32), hsm.SignOptions{Scheme: hsm.ECDSA}, "ECDSA without a hash")
	b.mustNotSign(slot, random(32), hsm.SignOptions{Scheme: hsm.PSS, Hash: crypto.SHA256}, "PSS with an EC key")
	_, err := b.Decrypt(b.t.Context(), slot, random(256), hsm.DecryptOptions{Scheme: hsm.PKCS1v15})
	b.wantErr(err, hsm.ErrBadInput, "Decrypt with an EC key")
}

func (b *harness) signEd25519(slot hsm.Slot, public ed25519.PublicKey) {
	b.t.Helper()
	for _, size := range []int{0, 1, 32, 10000} {
		message := random(size)
		if !ed25519.Verify(public, message, b.sign(slot, message, hsm.SignOptions{Scheme: hsm.EdDSA})) {
			b.t.Errorf("Ed25519 of %d bytes does not verify", size)
		}
	}
	b.mustNotSign(slot, random(64), hsm.SignOptions{Scheme: hsm.EdDSA, Hash: crypto.SHA512}, "Ed25519 with a hash")
	b.mustNotSign(slot, random(32), hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256},
		"ECDSA with an Ed25519 key")
	_, err := b.ECDH(b.t.Context(), slot, random(32))
	b.wantErr(err, hsm.ErrBadInput, "ECDH with an Ed25519 key")
}

func (b *harness) signMLDSA(slot hsm.Slot, public *mldsa.PublicKey) {
	b.t.Helper()
	for _, size := range []int{0, 10000} {
		message := random(size)
		if err := mldsa.Verify(public, message,
			b.sign(slot, message, hsm.SignOptions{Scheme: hsm.MLDSA}), nil); err != nil {
			b.t.Errorf("ML-DSA of %d bytes: %v", size, err)
		}
	}
	b.mustNotSign(slot, random(64), hsm.SignOptions{Scheme: hsm.MLDSA, Hash: crypto.SHA512}, "ML-DSA with a hash")
	b.mustNotSign(slot, random(32), hsm.SignOptions{Scheme: hsm.EdDSA}, "Ed25519 with an ML-DSA key")
}

// checkHMAC checks the HMACs of a key whose bytes are known. A device may refuse a hash that is longer than the key.
func (b *harness) checkHMAC(object hsm.Object, key []byte) {
	b.t.Helper()
	options := hsm.SignOptions{Scheme: hsm.HMAC}
	for _, options.Hash = range []crypto.Hash{crypto.SHA512, crypto.SHA384, crypto.SHA256} {
		for _, size := range []int{0, 1, 1000} {
			message, want := random(size), hmac.New(options.Hash.New, key)
			want.Write(message)
			got, err := b.Sign(b.t.Context(), object.Slot, message, options)
			if refused := errors.Is(err, hsm.ErrTooLarge) && want.Size() > len(key); !refused &&
				(err != nil || !bytes.Equal(got, want.Sum(nil))) {
				b.t.Errorf("HMAC of %d bytes with %v is %x: %v", size, options.Hash, got, err)
			}
		}
	}
	_, err := b.Sign(b.t.Context(), object.Slot, make([]byte, b.Capabilities().MaxCMAC+1), options)
	b.wantErr(err, hsm.ErrTooLarge, "HMAC of too much")
	b.mustNotSign(object.Slot, nil, hsm.SignOptions{Scheme: hsm.HMAC, Hash: crypto.SHA1}, "HMAC with SHA-1")
	b.mustNotSign(object.Slot, random(32), hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256},
		"ECDSA with an HMAC key")
}

func (b *harness) decryptRSA(slot hsm.Slot, public *rsa.PublicKey) {
	b.t.Helper()
	ctx := b.t.Context()
	message := []byte("a session key, say")
	//lint:ignore SA1019 the suite checks what devices still offer
	ciphertext, err := rsa.EncryptPKCS1v15(rand.Reader, public, message)
	b.must(err, "EncryptPKCS1v15")
	plaintext, err := b.Decrypt(ctx, slot, ciphertext, hsm.DecryptOptions{Scheme: hsm.PKCS1v15})
	b.must(err, "Decrypt PKCS#1 v1.5")
	if !bytes.Equal(plaintext, message) {
		b.t.Error("PKCS#1 v1.5 decrypts to something else")
	}
	for _, hash := range hashes {
		if 2*hash.Size()+2+len(message) > public.Size() {
			continue
		}
		label := random(5)
		ciphertext, err := rsa.EncryptOAEP(hash.New(), rand.Reader, public, message, label)
		b.must(err, "EncryptOAEP")
		plaintext, err := b.Decrypt(ctx, slot, ciphertext,
			hsm.DecryptOptions{Scheme: hsm.OAEP, Hash: hash, Label: label})
		if b.refusesPaddingHash(hash) {
			b.wantErr(err, hsm.ErrUnsupported, "OAEP with "+hash.String())
			continue
		}
		b.must(err, "Decrypt OAEP "+hash.String())
		if !bytes.Equal(plaintext, message) {
			b.t.Errorf("OAEP with %v decrypts to something else", hash)
		}
		_, err = b.Decrypt(ctx, slot, ciphertext, hsm.DecryptOptions{Scheme: hsm.OAEP, Hash: hash})
		b.wantErr(err, hsm.ErrDecryption, "OAEP with another label")
		ciphertext[len(ciphertext)-1] ^= 1
		_, err = b.Decrypt(ctx, slot, ciphertext, hsm.DecryptOptions{Scheme: hsm.OAEP, Hash: hash, Label: label})
		b.wantErr(err, hsm.ErrDecryption, "OAEP of a changed ciphertext")
	}
	// Without its leading zero, the ciphertext is the same number, but not a valid ciphertext.
	for ciphertext[0] != 0 {
		//lint:ignore SA1019 the suite checks what devices still offer
		ciphertext, err = rsa.EncryptPKCS1v15(rand.Reader, public, message)
		b.must(err, "EncryptPKCS1v15")
	}
	_, err = b.Decrypt(ctx, slot, ciphertext[1:], hsm.DecryptOptions{Scheme: hsm.PKCS1v15})
	b.wantErr(err, hsm.ErrDecryption, "a ciphertext too short")
	_, err = b.Decrypt(ctx, slot, ciphertext, hsm.DecryptOptions{Scheme: hsm.OAEP})
	b.wantErr(err, hsm.ErrBadInput, "OAEP without a hash")
	_, err = b.Decrypt(ctx, slot, ciphertext, hsm.DecryptOptions{Scheme: hsm.PSS, Hash: crypto.SHA256})
	b.wantErr(err, hsm.ErrBadInput, "Decrypt with a signature scheme")
}

// checkECDH computes the peer's side itself.
func (b *harness) checkECDH(slot hsm.Slot, public *ecdsa.PublicKey) {
	b.t.Helper()
	ctx := b.t.Context()
	peer, err := ecdsa.GenerateKey(public.Curve, rand.Reader)
	b.must(err, "GenerateKey")
	point, err := keytype.MarshalPoint(&peer.PublicKey)
	b.must(err, "Bytes")
	shared, err := b.ECDH(ctx, slot, point)
	b.must(err, "ECDH")
	defer shared.Wipe()
	if want := sharedX(b, peer, public); !shared.Equal(hsm.NewSecret(want)) {
		b.t.Errorf("ECDH on %s agrees on something else", public.Curve.Params().Name)
	}
	_, err = b.ECDH(ctx, slot, point[:len(point)-1])
	b.wantErr(err, hsm.ErrBadInput, "ECDH with a short point")
	point[len(point)-1] ^= 1
	_, err = b.ECDH(ctx, slot, point)
	b.wantErr(err, hsm.ErrBadInput, "ECDH with a point off the curve")
	_, err = b.ECDH(ctx, slot, []byte{0})
	b.wantErr(err, hsm.ErrBadInput, "ECDH with the point at infinity")
	clear(point[1:])
	_, err = b.ECDH(ctx, slot, point)
	b.wantErr(err, hsm.ErrBadInput, "ECDH with the point (0, 0)")
}

func sharedX(b *harness, own *ecdsa.PrivateKey, peer *ecdsa.PublicKey) []byte {
	b.t.Helper()
	if private, err := own.ECDH(); err == nil {
		public, err := peer.ECDH()
		b.must(err, "ECDH key")
		shared, err := private.ECDH(public)
		b.must(err, "crypto/ecdh")
		return shared
	}
	// crypto/ecdh supports neither P-224 nor the generic curves.
	scalar, err := keyblob.Scalar(own)
	b.must(err, "Bytes")
	point, err := keytype.MarshalPoint(peer)
	b.must(err, "Bytes")
	size := len(point) / 2
	x, _ := own.ScalarMult(new(big.Int).SetBytes(point[1:1+size]), new(big.Int).SetBytes(point[1+size:]), scalar)
	return x.FillBytes(make([]byte, size))
}

func (b *harness) checkSealOpen(slot hsm.Slot) {
	b.t.Helper()
	ctx := b.t.Context()
	limit := b.Capabilities().MaxSeal
	for _, size := range []int{0, 1, 16, 100, min(limit, 4000)} {
		plaintext, additional := random(size), random(size%7)
		sealed, err := b.Seal(ctx, slot, plaintext, additional)
		b.must(err, "Seal")
		if len(sealed) != size+28 {
			b.t.Fatalf("Seal of %d bytes has %d", size, len(sealed))
		}
		opened, err := b.Device.Open(ctx, slot, sealed, additional)
		b.must(err, "Open")
		if !bytes.Equal(opened, plaintext) {
			b.t.Error("Open gives something else")
		}
		if again, err := b.Seal(ctx, slot, plaintext, additional); err != nil || bytes.Equal(again[:12], sealed[:12]) {
			b.t.Errorf("Seal repeats its nonce (%v)", err)
		}
		_, err = b.Device.Open(ctx, slot, sealed, append(additional, 0))
		b.wantErr(err, hsm.ErrDecryption, "Open with other additional data")
		sealed[len(sealed)-1] ^= 1
		_, err = b.Device.Open(ctx, slot, sealed, additional)
		b.wantErr(err, hsm.ErrDecryption, "Open with a wrong tag")
	}
	_, err := b.Device.Open(ctx, slot, random(27), nil)
	b.wantErr(err, hsm.ErrDecryption, "Open of less than nonce and tag")
	_, err = b.Seal(ctx, slot, make([]byte, limit+1), nil)
	b.wantErr(err, hsm.ErrTooLarge, "Seal of too much")
	b.checkAESInterop(slot)
	_, err = b.Sign(ctx, slot, random(32), hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
	b.wantErr(err, hsm.ErrBadInput, "Sign with an AES key")
}

// checkAESInterop takes the key out of a blob. With the standard library, it opens what the device has
// sealed, and the device must open what the standard library has sealed.
func (b *harness) checkAESInterop(slot hsm.Slot) {
	b.t.Helper()
	if b.dkek == nil {
		return
	}
	ctx := b.t.Context()
	blob, err := b.Wrap(ctx, slot, "")
	b.must(err, "Wrap")
	if keyblob.IsYubiHSMBlob(blob) { // only a YubiHSM can decrypt it
		return
	}
	key, err := keyblob.Unwrap(hsm.NewSecret(bytes.Clone(b.dkek)), blob)
	b.must(err, "opening the blob")
	block, err := aes.NewCipher(key.(keyblob.AES).Key)
	b.must(err, "NewCipher")
	gcm, err := cipher.NewGCM(block)
	b.must(err, "NewGCM")

	sealed, err := b.Seal(ctx, slot, []byte("in"), []byte("more"))
	b.must(err, "Seal")
	if opened, err := gcm.Open(nil, sealed[:12], sealed[12:], []byte("more")); err != nil || string(opened) != "in" {
		b.t.Errorf("the standard library opens %q, %v", opened, err)
	}
	nonce := random(12)
	opened, err := b.Device.Open(ctx, slot, gcm.Seal(nonce, nonce, []byte("out"), nil), nil)
	if err != nil || string(opened) != "out" {
		b.t.Errorf("the device opens %q, %v", opened, err)
	}
	// CMAC of the empty message (RFC 4493), computed here: E(K2 xor 80 00..).
	want := make([]byte, 16)
	block.Encrypt(want, want)
	double(want)
	double(want)
	want[0] ^= 0x80
	block.Encrypt(want, want)
	if mac, err := b.CMAC(ctx, slot, nil); err != nil || !bytes.Equal(mac, want) {
		b.t.Errorf("CMAC of nothing is %x, want %x (%v)", mac, want, err)
	}
}

// double multiplies by x in the field of CMAC's subkeys.
func double(block []byte) {
	carry := block[0] >> 7
	for i := range block {
		block[i] <<= 1
		if i+1 < len(block) {
			block[i] |= block[i+1] >> 7
		}
	}
	block[len(block)-1] ^= carry * 0x87
}

func (b *harness) checkCMAC(slot hsm.Slot) {
	b.t.Helper()
	ctx := b.t.Context()
	seen := map[string]bool{}
	for _, size := range []int{0, 1, 15, 16, 17, 32, min(1000, b.Capabilities().MaxCMAC)} {
		message := make([]byte, size)
		mac, err := b.CMAC(ctx, slot, message)
		b.must(err, "CMAC")
		again, err := b.CMAC(ctx, slot, message)
		if err != nil || len(mac) != 16 || !bytes.Equal(mac, again) || seen[string(mac)] {
			b.t.Errorf("CMAC of %d bytes is %x and %x (%v)", size, mac, again, err)
		}
		seen[string(mac)] = true
	}
	_, err := b.CMAC(ctx, slot, make([]byte, b.Capabilities().MaxCMAC+1))
	b.wantErr(err, hsm.ErrTooLarge, "CMAC of too much")
}
