package testyubihsm

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	_ "crypto/sha1" // for mgfHashes
	_ "crypto/sha512"
	"crypto/subtle"
	"math/big"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

const (
	rsaExponent = 65537
	// rsaValuePrimes is the size of an RSA key object, in multiples of a prime's size: the two primes, three values
	// for the Chinese remainder theorem, and the modulus. The stand-in stores only the primes, and pads them.
	rsaValuePrimes = 7
)

var mgfHashes = map[algorithm]crypto.Hash{
	algMGF1SHA1: crypto.SHA1, algMGF1SHA256: crypto.SHA256, algMGF1SHA384: crypto.SHA384, algMGF1SHA512: crypto.SHA512,
}

func primeSize(t keytype.Type) int { return t.Bits / 16 }

// generateRSA returns the value of a new RSA key object.
func generateRSA(t keytype.Type) []byte {
	key, err := rsa.GenerateKey(rand.Reader, t.Bits)
	if err != nil {
		panic(err)
	}
	size := primeSize(t)
	value := make([]byte, rsaValuePrimes*size)
	key.Primes[0].FillBytes(value[:size])
	key.Primes[1].FillBytes(value[size : 2*size])
	return value
}

func parseRSA(t keytype.Type, value []byte) (*rsa.PrivateKey, error) {
	size, one := primeSize(t), big.NewInt(1)
	p, q := new(big.Int).SetBytes(value[:size]), new(big.Int).SetBytes(value[size:2*size])
	totient := new(big.Int).Mul(new(big.Int).Sub(p, one), new(big.Int).Sub(q, one))
	key := &rsa.PrivateKey{
		PublicKey: rsa.PublicKey{N: new(big.Int).Mul(p, q), E: rsaExponent},
		D:         new(big.Int).ModInverse(big.NewInt(rsaExponent), totient),
		Primes:    []*big.Int{p, q},
	}
	key.Precompute()
	return key, key.Validate()
}

// signPKCS1 signs a bare digest, whose size identifies its hash function, or else an encoded DigestInfo.
func (d *Device) signPKCS1(id objectID, digest []byte) ([]byte, error) {
	key, err := privateKey[*rsa.PrivateKey](d, id, capSignPKCS)
	if err != nil {
		return nil, err
	}
	for _, hash := range mgfHashes {
		if hash.Size() == len(digest) {
			return rsa.SignPKCS1v15(nil, key, hash, digest)
		}
	}
	return rsa.SignPKCS1v15(nil, key, crypto.Hash(0), digest)
}

type pssArguments struct {
	Key      objectID
	MGF      algorithm
	SaltSize uint16
}

// signPSS supports only what crypto/rsa does: the mask uses the digest's hash function, and the salt is not empty.
func (d *Device) signPSS(a pssArguments, digest []byte) ([]byte, error) {
	key, err := privateKey[*rsa.PrivateKey](d, a.Key, capSignPSS)
	if err != nil {
		return nil, err
	}
	hash, known := mgfHashes[a.MGF]
	if !known || a.SaltSize == 0 {
		return nil, errInvalidData
	}
	return rsa.SignPSS(rand.Reader, key, hash, digest, &rsa.PSSOptions{SaltLength: int(a.SaltSize)})
}

func (d *Device) decryptPKCS1(id objectID, ciphertext []byte) ([]byte, error) {
	key, err := privateKey[*rsa.PrivateKey](d, id, capDecryptPKCS)
	if err != nil {
		return nil, err
	}
	if len(ciphertext) != key.Size() {
		return nil, errWrongLength
	}
	return key.Decrypt(nil, ciphertext, nil)
}

type oaepArguments struct {
	Key objectID
	MGF algorithm
}

// decryptOAEP receives the ciphertext and the hash of the label. crypto/rsa requires the label itself, so this
// function removes the padding (RFC 8017, section 7.1.2).
func (d *Device) decryptOAEP(a oaepArguments, data []byte) ([]byte, error) {
	key, err := privateKey[*rsa.PrivateKey](d, a.Key, capDecryptOAEP)
	if err != nil {
		return nil, err
	}
	hash, known := mgfHashes[a.MGF]
	if !known {
		return nil, errInvalidData
	}
	if len(data) <= key.Size() || len(data) > key.Size()+crypto.SHA512.Size() {
		return nil, errWrongLength
	}
	ciphertext, labelHash := new(big.Int).SetBytes(data[:key.Size()]), data[key.Size():]
	padded := new(big.Int).Exp(ciphertext, key.D, key.N).FillBytes(make([]byte, key.Size()))

	seed, block := padded[1:1+len(labelHash)], padded[1+len(labelHash):]
	applyMask(seed, hash, block)
	applyMask(block, hash, seed)
	rest, hasLabel := bytes.CutPrefix(block, labelHash)
	plaintext, hasSeparator := bytes.CutPrefix(bytes.TrimLeft(rest, "\x00"), []byte{1})
	if padded[0] != 0 || !hasLabel || !hasSeparator {
		return nil, errInvalidData
	}
	return plaintext, nil
}

// applyMask combines data with the output of the mask generation function MGF1 for seed.
func applyMask(data []byte, hash crypto.Hash, seed []byte) {
	for counter := uint32(0); len(data) > 0; counter++ {
		h := hash.New()
		h.Write(encode(seed, counter))
		done := subtle.XORBytes(data, data, h.Sum(nil))
		data = data[done:]
	}
}
