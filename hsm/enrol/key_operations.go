package enrol

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/fips140"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// use checks that the device still holds the test key that it generated. It is called both before the key is wrapped
// and after it is restored. It performs the operations that the key's type supports, and verifies the results
// against the original public key. A symmetric key has none, so it must instead produce the same MAC of a fixed
// message, Label, on each call.
func (p *probe) use(ctx context.Context) error {
	switch public := p.public.(type) {
	case *rsa.PublicKey:
		return p.useRSA(ctx, public)
	case *ecdsa.PublicKey:
		return p.useEC(ctx, public)
	case ed25519.PublicKey:
		message := randomBytes()
		signature, err := p.device.Sign(ctx, p.slot, message, hsm.SignOptions{Scheme: hsm.EdDSA})
		if err == nil && !ed25519.Verify(public, message, signature) {
			err = fmt.Errorf("its signature: %w", errKeyMismatch)
		}
		return err
	case *mldsa.PublicKey:
		message := randomBytes()
		signature, err := p.device.Sign(ctx, p.slot, message, hsm.SignOptions{Scheme: hsm.MLDSA})
		if err == nil && mldsa.Verify(public, message, signature, nil) != nil {
			err = fmt.Errorf("its signature: %w", errKeyMismatch)
		}
		return err
	}
	if hash := keytype.ByName(p.keyType).Hash; hash != 0 { // an HMAC key
		mac, err := p.device.Sign(ctx, p.slot, []byte(Label), hsm.SignOptions{Scheme: hsm.HMAC, Hash: hash})
		return p.recordOrCompareMAC("hmac", mac, err)
	}
	return p.useAES(ctx)
}

// recordOrCompareMAC records mac on the first call, before the key is wrapped, and compares with it on later calls.
// name and err are the name and the error of the operation that computed mac.
func (p *probe) recordOrCompareMAC(name string, mac []byte, err error) error {
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	if p.originalMAC == nil {
		p.originalMAC = mac
	}
	if !bytes.Equal(mac, p.originalMAC) {
		return fmt.Errorf("its %s: %w", name, errKeyMismatch)
	}
	return nil
}

func randomBytes() []byte {
	b := make([]byte, 32)
	rand.Read(b)
	return b
}

func (p *probe) useRSA(ctx context.Context, public *rsa.PublicKey) error {
	digest := sha256.Sum256(randomBytes())
	for _, scheme := range []hsm.Scheme{hsm.PKCS1v15, hsm.PSS} {
		signature, err := p.device.Sign(ctx, p.slot, digest[:], hsm.SignOptions{Scheme: scheme, Hash: crypto.SHA256})
		if err != nil {
			return fmt.Errorf("%s: %w", scheme, err)
		}
		if scheme == hsm.PKCS1v15 {
			err = rsa.VerifyPKCS1v15(public, crypto.SHA256, digest[:], signature)
		} else {
			err = rsa.VerifyPSS(public, crypto.SHA256, digest[:], signature,
				&rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash})
		}
		if err != nil {
			return fmt.Errorf("its %s signature: %w", scheme, errKeyMismatch)
		}
	}
	text := randomBytes()
	ciphertext, err := rsa.EncryptOAEP(sha256.New(), rand.Reader, public, text, nil)
	if err != nil {
		return fmt.Errorf("%s: %w", hsm.OAEP, err)
	}
	err = p.checkDecrypts(ctx, ciphertext, text, hsm.DecryptOptions{Scheme: hsm.OAEP, Hash: crypto.SHA256})
	if err != nil || fips140.Enforced() { // fips140=only forbids encryption with PKCS #1 v1.5
		return err
	}
	//lint:ignore SA1019 devices must decrypt what other programs have encrypted in this way
	ciphertext, err = rsa.EncryptPKCS1v15(rand.Reader, public, text)
	if err != nil {
		return fmt.Errorf("%s: %w", hsm.PKCS1v15, err)
	}
	return p.checkDecrypts(ctx, ciphertext, text, hsm.DecryptOptions{Scheme: hsm.PKCS1v15})
}

func (p *probe) checkDecrypts(ctx context.Context, ciphertext, want []byte, o hsm.DecryptOptions) error {
	plain, err := p.device.Decrypt(ctx, p.slot, ciphertext, o)
	if err != nil {
		return fmt.Errorf("%s: %w", o.Scheme, err)
	}
	if !bytes.Equal(plain, want) {
		return fmt.Errorf("what it decrypts: %w", errKeyMismatch)
	}
	return nil
}

// useEC tests ECDSA signing and then ECDH.
func (p *probe) useEC(ctx context.Context, public *ecdsa.PublicKey) error {
	hashes := []crypto.Hash{crypto.SHA256}
	if keytype.ByCurve(public.Curve).Generic {
		// Generic curves are those outside the standard library, such as the Brainpool curves. Test them with a long
		// digest too: the drivers truncate it to the size of the curve, a length that a device may reject or mishandle.
		hashes = append(hashes, crypto.SHA512)
	}
	for _, hash := range hashes {
		digest := make([]byte, hash.Size())
		rand.Read(digest)
		signature, err := p.device.Sign(ctx, p.slot, digest, hsm.SignOptions{Scheme: hsm.ECDSA, Hash: hash})
		if err != nil {
			return fmt.Errorf("%s: %w", hsm.ECDSA, err)
		}
		if !ecdsa.VerifyASN1(public, digest, signature) {
			return fmt.Errorf("its signature: %w", errKeyMismatch)
		}
	}
	return p.useECDH(ctx, public)
}

// useECDH checks that the device and the host derive the same shared secret from the test key and an ephemeral key.
func (p *probe) useECDH(ctx context.Context, public *ecdsa.PublicKey) error {
	ephemeral, err := ecdsa.GenerateKey(public.Curve, rand.Reader)
	if err != nil {
		return fmt.Errorf("ecdh: %w", err)
	}
	// Compute the expected secret with ScalarMult, because crypto/ecdh supports only three of the curves. ScalarMult
	// may not run in constant time, which is harmless: the ephemeral key is discarded after the comparison.
	size := (public.Curve.Params().BitSize + 7) / 8
	//lint:ignore SA1019 there is no other API for P-224 and the generic curves
	x, _ := public.Curve.ScalarMult(public.X, public.Y, ephemeral.D.Bytes())
	peer := append([]byte{4}, ephemeral.X.FillBytes(make([]byte, size))...) // 4 marks an uncompressed point
	got, err := p.device.ECDH(ctx, p.slot, append(peer, ephemeral.Y.FillBytes(make([]byte, size))...))
	if err != nil {
		return fmt.Errorf("ecdh: %w", err)
	}
	defer got.Wipe()
	want := hsm.NewSecret(x.FillBytes(make([]byte, size)))
	defer want.Wipe()
	if !got.Equal(want) {
		return fmt.Errorf("its agreement: %w", errKeyMismatch)
	}
	return nil
}

func (p *probe) useAES(ctx context.Context) error {
	mac, err := p.device.CMAC(ctx, p.slot, []byte(Label))
	if err := p.recordOrCompareMAC("cmac", mac, err); err != nil {
		return err
	}
	text := randomBytes()
	sealed, err := p.device.Seal(ctx, p.slot, text, nil)
	if err != nil {
		return fmt.Errorf("gcm: %w", err)
	}
	opened, err := p.device.Open(ctx, p.slot, sealed, nil)
	if err != nil {
		return fmt.Errorf("gcm: %w", err)
	}
	if !bytes.Equal(opened, text) {
		return fmt.Errorf("what it opens: %w", errKeyMismatch)
	}
	return nil
}
