package soft

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	_ "crypto/md5" // the blank imports register the hashes that PSS and OAEP can use
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	_ "crypto/sha1"
	_ "crypto/sha256"
	_ "crypto/sha3"
	_ "crypto/sha512"
	"math/big"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// isHashAvailable reports whether h is a valid hash that is linked into the binary.
func isHashAvailable(h crypto.Hash) bool { return h > 0 && h <= crypto.BLAKE2b_512 && h.Available() }

// Sign signs a digest (RSA, ECDSA) or a message (Ed25519, ML-DSA, HMAC). For a digest, options.Hash is the
// hash that produced it. A zero Hash means that the input is signed as it is.
func (d *Device) Sign(ctx context.Context, slot hsm.Slot, input []byte, options hsm.SignOptions) ([]byte, error) {
	const op = "sign"
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	k, err := d.privateKey(op, slot)
	if err != nil {
		return nil, err
	}
	if p, ok := k.private.(keyblob.HMAC); ok {
		return d.hmac(k, p, input, options)
	}
	if options.Hash != 0 && (!isHashAvailable(options.Hash) || options.Hash.Size() != len(input)) {
		return nil, d.opError(op, hsm.ErrBadInput, "the input length must equal the digest size of a supported hash")
	}

	var signature []byte
	switch p := k.private.(type) {
	case *ecdsa.PrivateKey:
		if options.Scheme != hsm.ECDSA || options.Hash == 0 {
			return nil, d.opError(op, hsm.ErrBadInput, "an ECDSA key requires scheme ecdsa and a hash")
		}
		signature, err = ecdsa.SignASN1(rand.Reader, p, input)
	case ed25519.PrivateKey:
		if options.Scheme != hsm.EdDSA || options.Hash != 0 {
			return nil, d.opError(op, hsm.ErrBadInput, "an Ed25519 key requires scheme ed25519 and no hash")
		}
		signature = ed25519.Sign(p, input)
	case keyblob.MLDSA:
		if options.Scheme != hsm.MLDSA || options.Hash != 0 {
			return nil, d.opError(op, hsm.ErrBadInput, "an ML-DSA key requires scheme mldsa and no hash")
		}
		err = p.Expanded(func(expanded *mldsa.PrivateKey) (err error) {
			signature, err = expanded.Sign(nil, input, nil)
			return err
		})
	case *rsa.PrivateKey:
		switch {
		case options.Scheme == hsm.PKCS1v15:
			signature, err = rsa.SignPKCS1v15(nil, p, options.Hash, input)
		case options.Scheme == hsm.PSS && options.Hash != 0:
			signature, err = rsa.SignPSS(rand.Reader, p, options.Hash, input,
				&rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash})
		default:
			return nil, d.opError(op, hsm.ErrBadInput, "RSA signing requires scheme pkcs1v15, or pss with a hash")
		}
	default:
		return nil, d.opError(op, hsm.ErrBadInput, "an AES key cannot sign: use a signing key, such as ECDSA or RSA")
	}
	if err != nil {
		return nil, d.opError(op, hsm.ErrBadInput, err.Error())
	}
	return signature, nil
}

// Decrypt decrypts ciphertext with an RSA key. It reports an invalid ciphertext as [hsm.ErrDecryption]
// without details, because a padding oracle would let an attacker decrypt any message.
func (d *Device) Decrypt(ctx context.Context, slot hsm.Slot, ciphertext []byte,
	options hsm.DecryptOptions) ([]byte, error) {
	const op = "decrypt"
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	k, err := d.privateKey(op, slot)
	if err != nil {
		return nil, err
	}
	p, ok := k.private.(*rsa.PrivateKey)
	if !ok {
		return nil, d.opError(op, hsm.ErrBadInput, "this type of decryption requires an RSA key")
	}
	oaep := options.Scheme == hsm.OAEP && isHashAvailable(options.Hash)
	pkcs1v15 := options.Scheme == hsm.PKCS1v15 && options.Hash == 0
	if !oaep && !pkcs1v15 {
		return nil, d.opError(op, hsm.ErrBadInput,
			"RSA decryption requires scheme pkcs1v15 without a hash, or oaep with a hash")
	}
	if len(ciphertext) != p.Size() { // crypto/rsa accepts a shorter ciphertext, but RFC 8017 does not
		return nil, d.opError(op, hsm.ErrDecryption, "")
	}

	var plaintext []byte
	if oaep {
		plaintext, err = rsa.DecryptOAEP(options.Hash.New(), nil, p, ciphertext, options.Label)
	} else {
		//lint:ignore SA1019 callers with PKCS #1 v1.5 ciphertexts request this scheme; OAEP is the default
		plaintext, err = rsa.DecryptPKCS1v15(nil, p, ciphertext)
	}
	if err != nil {
		return nil, d.opError(op, hsm.ErrDecryption, "")
	}
	return plaintext, nil
}

// ECDH performs an elliptic-curve Diffie-Hellman key agreement and returns the shared secret. peer is the
// other party's public key, as an uncompressed point on the curve of the key in slot.
func (d *Device) ECDH(ctx context.Context, slot hsm.Slot, peer []byte) (*hsm.Secret, error) {
	const op = "ECDH"
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	k, err := d.privateKey(op, slot)
	if err != nil {
		return nil, err
	}
	p, ok := k.private.(*ecdsa.PrivateKey)
	if !ok {
		return nil, d.opError(op, hsm.ErrBadInput, "ECDH requires an ECDSA key")
	}
	public, err := keytype.ParsePoint(p.Curve, peer)
	if err != nil {
		return nil, d.opError(op, hsm.ErrBadInput, "the peer's public key is not a point on the key's curve")
	}

	// crypto/ecdh supports neither P-224 nor the generic curves (P-192, Brainpool and secp256k1).
	var shared []byte
	if p.Curve == elliptic.P224() || keytype.ByCurve(p.Curve).Generic {
		shared, err = sharedSecretByScalarMult(p, public)
	} else {
		shared, err = sharedSecret(p, public)
	}
	if err != nil {
		return nil, d.opError(op, hsm.ErrBadInput, err.Error())
	}
	return hsm.NewSecret(shared), nil
}

func sharedSecret(p *ecdsa.PrivateKey, peer *ecdsa.PublicKey) ([]byte, error) {
	own, err := p.ECDH()
	if err != nil {
		return nil, err
	}
	other, err := peer.ECDH()
	if err != nil {
		return nil, err
	}
	return own.ECDH(other)
}

// sharedSecretByScalarMult performs ECDH on a curve that crypto/ecdh does not support. The caller must
// have verified that peer is on the curve.
func sharedSecretByScalarMult(p *ecdsa.PrivateKey, peer *ecdsa.PublicKey) ([]byte, error) {
	private, err := keyblob.Scalar(p)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(private)
	point, err := keytype.MarshalPoint(peer)
	if err != nil {
		return nil, err
	}

	// An uncompressed point is encoded as 0x04 || X || Y.
	half := (len(point) - 1) / 2
	x, y := new(big.Int).SetBytes(point[1:1+half]), new(big.Int).SetBytes(point[1+half:])
	// The curve has cofactor 1 and the scalar is neither 0 nor the order, so
	// the product is never the point at infinity.
	//lint:ignore SA1019 there is no other API for these curves
	sharedX, _ := p.Curve.ScalarMult(x, y, private)
	return sharedX.FillBytes(make([]byte, half)), nil
}
