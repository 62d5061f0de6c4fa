package keyread

import (
	"bytes"
	"crypto/cipher"
	"crypto/des"
	"crypto/sha1"
	"encoding/asn1"
	"encoding/binary"
	"math/big"
	"math/bits"
	"slices"
	"unicode/utf16"

	"github.com/keycustodian/keycustodian/internal/keys/privatekey"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// A crafted PKCS #12 file could hang nodectl with a huge iteration count for a key derivation, and could hide that
// count inside an encrypted part. go-pkcs12 neither limits the counts nor exposes the plaintext, so this file decrypts
// such parts itself, solely so that the counts can be checked. No key is imported from the result.

// The values of the ID byte in RFC 7292, appendix B.3, which selects what deriveLegacy derives.
const purposeKey, purposeIV = 1, 2

// legacySchemes are the encryption schemes of RFC 7292, appendix C, that go-pkcs12 supports, by object identifier.
var legacySchemes = map[string]struct {
	keySize int
	cipher  func(key []byte) (cipher.Block, error)
}{
	"1.2.840.113549.1.12.1.3": {24, des.NewTripleDESCipher},
	"1.2.840.113549.1.12.1.5": {16, newRC2},
	"1.2.840.113549.1.12.1.6": {5, newRC2},
}

// decryptLegacy decrypts the ciphertext p.Sealed. It returns one candidate plaintext, still padded, for each encoding
// of the passphrase. It returns nil if p does not use a legacy scheme with acceptable parameters.
func (p encryptedPart) decryptLegacy(passphrase string) (contents [][]byte) {
	var values struct {
		Salt   []byte
		Rounds int64
	}
	scheme, known := legacySchemes[p.Scheme.Algorithm.String()]
	_, err := asn1.Unmarshal(p.Scheme.Parameters.FullBytes, &values)
	if !known || err != nil || privatekey.CheckRounds(big.NewInt(values.Rounds)) != nil {
		return nil
	}

	// PKCS #12 encodes a passphrase as null-terminated, big-endian UTF-16.
	encoded, _ := binary.Append(nil, binary.BigEndian, utf16.Encode([]rune(passphrase+"\x00")))
	defer secret.Wipe(encoded)
	passwords := [][]byte{encoded}
	if passphrase == "" {
		passwords = append(passwords, nil) // some programs leave out the terminator
	}
	for _, password := range passwords {
		key := deriveLegacy(purposeKey, values.Salt, password, values.Rounds, scheme.keySize)
		defer secret.Wipe(key)
		if block, err := scheme.cipher(key); err == nil {
			content := make([]byte, len(p.Sealed))
			iv := deriveLegacy(purposeIV, values.Salt, password, values.Rounds, block.BlockSize())
			cipher.NewCBCDecrypter(block, iv).CryptBlocks(content, p.Sealed)
			contents = append(contents, content)
		}
	}
	return contents
}

// deriveLegacy derives size bytes of a key or IV, as specified in RFC 7292, appendix B.2.
func deriveLegacy(purpose byte, salt, password []byte, rounds int64, size int) (derived []byte) {
	input := bytes.Repeat([]byte{purpose}, sha1.BlockSize)
	for _, value := range [][]byte{salt, password} {
		// Repeat the value until it fills a whole number of blocks.
		for i := 0; i < len(value) || i%sha1.BlockSize != 0; i++ {
			input = append(input, value[i%len(value)])
		}
	}
	defer secret.Wipe(input)

	for len(derived) < size {
		sum := sha1.Sum(input)
		for range max(rounds, 1) - 1 {
			sum = sha1.Sum(sum[:])
		}
		derived = append(derived, sum[:]...)
		// Add the repeated hash plus 1 to each block of salt and password, as big-endian integers.
		for block := range slices.Chunk(input[sha1.BlockSize:], sha1.BlockSize) {
			for i, carry := len(block)-1, 1; i >= 0; i-- {
				carry += int(block[i]) + int(sum[i%len(sum)])
				block[i], carry = byte(carry), carry>>8
			}
		}
	}
	return derived[:size]
}

// rc2 is an expanded RC2 key (RFC 2268) whose effective length equals the key's length. It supports only decryption.
type rc2 [128]byte

// rc2Permutation is the PITABLE of RFC 2268.
const rc2Permutation = "" +
	"\xd9\x78\xf9\xc4\x19\xdd\xb5\xed\x28\xe9\xfd\x79\x4a\xa0\xd8\x9d\xc6\x7e\x37\x83\x2b\x76\x53\x8e\x62\x4c" +
	"\x64\x88\x44\x8b\xfb\xa2\x17\x9a\x59\xf5\x87\xb3\x4f\x13\x61\x45\x6d\x8d\x09\x81\x7d\x32\xbd\x8f\x40\xeb" +
	"\x86\xb7\x7b\x0b\xf0\x95\x21\x22\x5c\x6b\x4e\x82\x54\xd6\x65\x93\xce\x60\xb2\x1c\x73\x56\xc0\x14\xa7\x8c" +
	"\xf1\xdc\x12\x75\xca\x1f\x3b\xbe\xe4\xd1\x42\x3d\xd4\x30\xa3\x3c\xb6\x26\x6f\xbf\x0e\xda\x46\x69\x07\x57" +
	"\x27\xf2\x1d\x9b\xbc\x94\x43\x03\xf8\x11\xc7\xf6\x90\xef\x3e\xe7\x06\xc3\xd5\x2f\xc8\x66\x1e\xd7\x08\xe8" +
	"\xea\xde\x80\x52\xee\xf7\x84\xaa\x72\xac\x35\x4d\x6a\x2a\x96\x1a\xd2\x71\x5a\x15\x49\x74\x4b\x9f\xd0\x5e" +
	"\x04\x18\xa4\xec\xc2\xe0\x41\x6e\x0f\x51\xcb\xcc\x24\x91\xaf\x50\xa1\xf4\x70\x39\x99\x7c\x3a\x85\x23\xb8" +
	"\xb4\x7a\xfc\x02\x36\x5b\x25\x55\x97\x31\x2d\x5d\xfa\x98\xe3\x8a\x92\xae\x05\xdf\x29\x10\x67\x6c\xba\xc9" +
	"\xd3\x00\xe6\xcf\xe1\x9e\xa8\x2c\x63\x16\x01\x3f\x58\xe2\x89\xa9\x0d\x38\x34\x1b\xab\x33\xff\xb0\xbb\x48" +
	"\x0c\x5f\xb9\xb1\xcd\x2e\xc5\xf3\xdb\x47\xe5\xa5\x9c\x77\x0a\xa6\x20\x68\xfe\x7f\xc1\xad"

// newRC2 expands key as specified in RFC 2268, section 2.
func newRC2(key []byte) (cipher.Block, error) {
	var k rc2
	size := copy(k[:], key)
	for i := size; i < len(k); i++ {
		k[i] = rc2Permutation[k[i-1]+k[i-size]]
	}
	k[len(k)-size] = rc2Permutation[k[len(k)-size]]
	for i := len(k) - size - 1; i >= 0; i-- {
		k[i] = rc2Permutation[k[i+1]^k[i+size]]
	}
	return &k, nil
}

func (*rc2) BlockSize() int      { return 8 }
func (*rc2) Encrypt(_, _ []byte) { panic("RC2 is only for decryption") }

// Decrypt decrypts one block by reversing RC2's 16 mixing rounds and its two mashing rounds, which precede rounds 5
// and 11. The terms and the four 16-bit words r are those of RFC 2268, section 4.
func (k *rc2) Decrypt(dst, src []byte) {
	word := func(b []byte, i int) uint16 { return binary.LittleEndian.Uint16(b[2*i:]) }
	r := [4]uint16{word(src, 0), word(src, 1), word(src, 2), word(src, 3)}
	for round := 15; round >= 0; round-- {
		// Undo a mixing round, last word first. The indices i+3, i+2 and i+1 are the RFC's i-1, i-2 and i-3, modulo 4.
		// mixed takes each bit from word i-2 where word i-1 has a 1, and from word i-3 where it has a 0.
		for i, shift := range slices.Backward([]int{1, 2, 3, 5}) {
			mixed := r[(i+3)%4]&r[(i+2)%4] | r[(i+1)%4]&^r[(i+3)%4]
			r[i] = bits.RotateLeft16(r[i], -shift) - word(k[:], 4*round+i) - mixed
		}
		// Undo a mashing round, which added to each word the key word that the previous word's low 6 bits select.
		for i := 3; i >= 0 && (round == 11 || round == 5); i-- {
			r[i] -= word(k[:], int(r[(i+3)%4]%64))
		}
	}
	_, _ = binary.Encode(dst, binary.LittleEndian, r[:]) // cannot fail, because dst holds a full block
}
