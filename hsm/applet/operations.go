package applet

// This file implements the commands that use a key. In each, the parameter byte P1 is the key
// number and P2 is the algorithm. The commands first sleep to simulate the latency of a real card.
//
// A software device, Card.device, holds the keys and performs the operations. Card.firmware exposes
// those of its operations that hsm.Device does not offer, such as raw RSA and AES-CBC.

import (
	"crypto"
	"crypto/ecdsa"
	_ "crypto/sha1" // register the hashes in messageHashes
	_ "crypto/sha256"
	_ "crypto/sha512"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
)

// messageHashes maps the low four bits of a signature algorithm to the hash that the card applies
// to the message. If those bits are zero, the host has already hashed the message.
var messageHashes = map[byte]crypto.Hash{
	1: crypto.SHA1, 2: crypto.SHA224, 3: crypto.SHA256, 4: crypto.SHA384, 5: crypto.SHA512,
}

// sign implements SIGN. The high four bits of the algorithm select the signature scheme, and the
// low four bits select the hash.
func (c *Card) sign(cmd command) ([]byte, error) {
	time.Sleep(c.operationDelay)
	object, err := c.authoriseKey(cmd.p1, cmd.p2)
	if err != nil {
		return nil, err
	}
	if err := c.countOperation(object.Slot); err != nil {
		return nil, err
	}
	if cmd.p2 == algorithmRSARaw {
		return c.firmware.RSA(background, object.Slot, cmd.data)
	}

	options := hsm.SignOptions{}
	scheme, hashID := cmd.p2&0xF0, cmd.p2&0x0F
	switch scheme {
	case algorithmPKCS1:
		options.Scheme = hsm.PKCS1v15
	case algorithmPSS:
		options.Scheme = hsm.PSS
	case algorithmECDSA:
		options.Scheme = hsm.ECDSA
	default:
		return nil, statusWrongParameters
	}

	input := cmd.data
	switch hash, cardHashes := messageHashes[hashID]; {
	case cardHashes:
		h := hash.New()
		h.Write(input)
		input, options.Hash = h.Sum(nil), hash
	case hashID != 0:
		return nil, statusWrongParameters
	case scheme != algorithmPKCS1: // PKCS#1 input is a DigestInfo, which already identifies its hash
		// The input is a bare digest, so infer the hash from its size.
		if scheme == algorithmECDSA && object.Type == hsm.ECDSAP192 && len(input) == 24 {
			// The host truncated the digest to the curve's size, which matches no hash. Pad it to
			// the size of SHA-256. ECDSA ignores the extra bytes.
			input = slices.Concat(input, make([]byte, crypto.SHA256.Size()-len(input)))
		}
		if options.Hash = hashForDigestSize(len(input)); options.Hash == 0 {
			return nil, statusWrongLength
		}
	}
	return c.device.Sign(background, object.Slot, input, options)
}

// hashForDigestSize returns the hash whose digests have the given size, or 0 if there is none.
func hashForDigestSize(size int) crypto.Hash {
	for _, hash := range messageHashes {
		if hash.Size() == size {
			return hash
		}
	}
	return 0
}

// selfSign signs the SHA-256 digest of a certificate request with the key that the request is for.
func (c *Card) selfSign(object hsm.Object, digest []byte) ([]byte, error) {
	public, ok := object.Public.(*ecdsa.PublicKey)
	if !ok {
		return c.device.Sign(background, object.Slot, digest,
			hsm.SignOptions{Scheme: hsm.PKCS1v15, Hash: crypto.SHA256})
	}
	der, err := c.device.Sign(background, object.Slot, digest, hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
	if err != nil {
		return nil, err
	}
	return cvc.Plain(public.Curve, der) // the request holds the signature as r || s
}

// decipher implements DECIPHER, which performs raw RSA decryption or ECDH. The ECDH response is the
// byte 04 followed by the X coordinate of the shared point.
func (c *Card) decipher(cmd command) ([]byte, error) {
	time.Sleep(c.operationDelay)
	if cmd.p2 != algorithmRSADecrypt && cmd.p2 != algorithmECDH {
		return nil, statusWrongParameters
	}
	object, err := c.authoriseKey(cmd.p1, cmd.p2)
	if err != nil {
		return nil, err
	}
	if err := c.countOperation(object.Slot); err != nil {
		return nil, err
	}

	if cmd.p2 == algorithmRSADecrypt {
		return c.firmware.RSA(background, object.Slot, cmd.data)
	}
	shared, err := c.device.ECDH(background, object.Slot, cmd.data)
	if err != nil {
		return nil, err
	}
	defer shared.Wipe()
	out := []byte{4}
	shared.With(func(p []byte) { out = append(out, p...) })
	return out, nil
}

// cipher implements the AES operations: CBC encryption, CBC decryption and CMAC. Real cards also
// offer key derivation (algorithm 99), which is not emulated.
func (c *Card) cipher(cmd command) ([]byte, error) {
	time.Sleep(c.operationDelay)
	if cmd.p2 != algorithmCBCEncrypt && cmd.p2 != algorithmCBCDecrypt && cmd.p2 != algorithmCMAC {
		return nil, statusWrongParameters
	}
	object, err := c.authoriseKey(cmd.p1, cmd.p2)
	switch {
	case err != nil:
		return nil, err
	case !object.Type.Symmetric():
		return nil, statusNotAllowed
	case cmd.p2 == algorithmCMAC:
		return c.device.CMAC(background, object.Slot, cmd.data)
	}
	return c.firmware.CBC(background, object.Slot, cmd.p2 == algorithmCBCDecrypt, cmd.data)
}
