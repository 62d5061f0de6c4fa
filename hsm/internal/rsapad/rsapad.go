// Package rsapad adds and removes RSA padding (PKCS #1 v1.5, PSS and OAEP) for devices that perform only the raw
// private-key operation. It is for device drivers. Its API may change in any release.
//
// [OpenPKCS1] and [OpenOAEP] check the padding in constant time, so their timing reveals neither what is wrong with
// it nor how long the message is. They do not protect against a padding oracle attack by somebody who can observe
// whether they succeed.
//
// [Pad] prepares the input for a signature.
package rsapad

import (
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/subtle"
	"encoding/asn1"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
)

// hashOIDs maps each hash to its object identifier in a DigestInfo (RFC 8017, appendix B.1).
var hashOIDs = map[crypto.Hash]asn1.ObjectIdentifier{
	crypto.MD5:        {1, 2, 840, 113549, 2, 5},
	crypto.SHA1:       {1, 3, 14, 3, 2, 26},
	crypto.SHA224:     {2, 16, 840, 1, 101, 3, 4, 2, 4},
	crypto.SHA256:     {2, 16, 840, 1, 101, 3, 4, 2, 1},
	crypto.SHA384:     {2, 16, 840, 1, 101, 3, 4, 2, 2},
	crypto.SHA512:     {2, 16, 840, 1, 101, 3, 4, 2, 3},
	crypto.SHA512_224: {2, 16, 840, 1, 101, 3, 4, 2, 5},
	crypto.SHA512_256: {2, 16, 840, 1, 101, 3, 4, 2, 6},
	crypto.SHA3_224:   {2, 16, 840, 1, 101, 3, 4, 2, 7},
	crypto.SHA3_256:   {2, 16, 840, 1, 101, 3, 4, 2, 8},
	crypto.SHA3_384:   {2, 16, 840, 1, 101, 3, 4, 2, 9},
	crypto.SHA3_512:   {2, 16, 840, 1, 101, 3, 4, 2, 10},
}

// Pad pads the input of a signature with the scheme that o selects.
func Pad(public *rsa.PublicKey, input []byte, o hsm.SignOptions) ([]byte, error) {
	switch {
	case o.Scheme == hsm.PKCS1v15:
		return PKCS1(public.Size(), o.Hash, input)
	case o.Scheme == hsm.PSS && o.Hash != 0:
		return PSS(public.N.BitLen(), o.Hash, input)
	}
	return nil, errors.New("RSA signing requires scheme pkcs1v15, or pss with a hash")
}

// PKCS1 pads a digest for a PKCS #1 v1.5 signature (EMSA-PKCS1-v1_5, RFC 8017, section 9.2). size is the length of
// the modulus in bytes. The result has that length and the form 00 01 FF... 00 DigestInfo. If hash is zero, input is
// used directly in place of the DigestInfo.
func PKCS1(size int, hash crypto.Hash, input []byte) ([]byte, error) {
	info := input
	if hash != 0 {
		oid, found := hashOIDs[hash]
		if !found {
			return nil, fmt.Errorf("PKCS#1 v1.5 does not support %v: use another hash, such as SHA-256", hash)
		}
		encodedOID, err := asn1.Marshal(oid)
		if err != nil {
			return nil, err
		}
		// cvc.Append appends a DER element with the given tag and contents.
		const tagSequence = 0x30
		algorithm := cvc.Append(nil, tagSequence, encodedOID, []byte{asn1.TagNull, 0})
		info = cvc.Append(nil, tagSequence, algorithm, cvc.Append(nil, asn1.TagOctetString, input))
	}
	paddingLen := size - 3 - len(info)
	if paddingLen < 8 {
		return nil, errors.New("the input is too long for the key: use a shorter hash or a larger RSA key")
	}
	out := make([]byte, size)
	out[1] = 1
	for i := range paddingLen {
		out[2+i] = 0xFF
	}
	copy(out[3+paddingLen:], info)
	return out, nil
}

// PSS pads a digest for a PSS signature (EMSA-PSS, RFC 8017, section 9.1.1). bits is the length of the modulus, and
// the result has as many bytes as the modulus. The salt is random and as long as the hash. The mask generation
// function MGF1 uses the same hash.
func PSS(bits int, hash crypto.Hash, digest []byte) ([]byte, error) {
	// The encoded message has one bit fewer than the modulus. size is bits-1, rounded up to whole bytes.
	size, hashLen := (bits+6)/8, hash.Size()
	if size < 2*hashLen+2 {
		return nil, errors.New("the RSA key is too small for PSS with this hash: use a shorter hash or a larger key")
	}
	salt := make([]byte, hashLen)
	rand.Read(salt)
	h := hash.New()
	h.Write(make([]byte, 8))
	h.Write(digest)
	h.Write(salt)
	sum := h.Sum(nil)

	// The encoded message consists of the masked block (zeros, 01, salt), sum, and the trailer byte BC.
	out := make([]byte, size)
	block := out[:size-hashLen-1]
	block[len(block)-hashLen-1] = 1
	copy(block[len(block)-hashLen:], salt)
	mgf1XOR(block, hash, sum)
	block[0] &= 0xFF >> (8*size - (bits - 1)) // clear the leading bits that rounding up to bytes added
	copy(out[len(block):], sum)
	out[size-1] = 0xBC
	full := make([]byte, (bits+7)/8) // the modulus can be one byte longer than the encoded message
	copy(full[len(full)-size:], out)
	return full, nil
}

// mgf1XOR XORs out with the mask that MGF1 generates from seed (RFC 8017, appendix B.2.1).
func mgf1XOR(out []byte, hash crypto.Hash, seed []byte) {
	h := hash.New()
	var counter [4]byte
	for n := uint32(0); len(out) > 0; n++ {
		binary.BigEndian.PutUint32(counter[:], n)
		h.Reset()
		h.Write(seed)
		h.Write(counter[:])
		sum := h.Sum(nil)
		done := subtle.XORBytes(out, out[:min(len(out), len(sum))], sum)
		out = out[done:]
	}
}

// OpenPKCS1 removes PKCS #1 v1.5 encryption padding (RFC 8017, section 7.2.2), and reports whether it was valid.
// Valid input consists of 00 02, at least 8 non-zero bytes, 00 and the message. The check takes constant time.
// padded must have at least two bytes, and the result is a subslice of it.
func OpenPKCS1(padded []byte) ([]byte, bool) {
	valid := subtle.ConstantTimeByteEq(padded[0], 0) & subtle.ConstantTimeByteEq(padded[1], 2)
	searching, start := 1, 0 // searching is 1 until the separator 00 is found
	for i := 2; i < len(padded); i++ {
		zero := subtle.ConstantTimeByteEq(padded[i], 0)
		start = subtle.ConstantTimeSelect(searching&zero, i+1, start)
		searching = subtle.ConstantTimeSelect(zero, 0, searching)
	}
	// The separator must exist, and the message must start after 00 02, at least 8 bytes of padding and the separator.
	valid &= subtle.ConstantTimeEq(int32(searching), 0) & subtle.ConstantTimeLessOrEq(2+8+1, start)
	if valid != 1 {
		return nil, false
	}
	return padded[start:], true
}

// OpenOAEP removes OAEP padding (RFC 8017, section 7.1.2), and reports whether it was valid. The check takes constant
// time. OpenOAEP unmasks padded in place, and returns a subslice of it.
func OpenOAEP(padded []byte, hash crypto.Hash, label []byte) ([]byte, bool) {
	hashLen := hash.Size()
	if len(padded) < 2*hashLen+2 {
		return nil, false
	}
	h := hash.New()
	h.Write(label)
	labelSum := h.Sum(nil)
	seed, block := padded[1:1+hashLen], padded[1+hashLen:]
	mgf1XOR(seed, hash, block)
	mgf1XOR(block, hash, seed)
	valid := subtle.ConstantTimeByteEq(padded[0], 0) & subtle.ConstantTimeCompare(labelSum, block[:hashLen])

	// The label's hash must be followed by any number of zeros, the separator 01, and the message.
	//
	// To avoid branching on secret data, the flags are integers that are 0 or 1, so x&^y means "x and not y".
	// searching is 1 until the separator is found. badPadding becomes 1 if a non-zero byte precedes the separator.
	rest := block[hashLen:]
	searching, badPadding, start := 1, 0, 0
	for i := range rest {
		zero, one := subtle.ConstantTimeByteEq(rest[i], 0), subtle.ConstantTimeByteEq(rest[i], 1)
		start = subtle.ConstantTimeSelect(searching&one, i+1, start)
		searching = subtle.ConstantTimeSelect(one, 0, searching)
		badPadding = subtle.ConstantTimeSelect(searching&^zero, 1, badPadding)
	}
	// Accept only if the first byte and the label's hash are right, the padding is all zeros, and a separator exists.
	if valid&^badPadding&^searching != 1 {
		return nil, false
	}
	return rest[start:], true
}
