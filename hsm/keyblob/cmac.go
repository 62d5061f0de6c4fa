package keyblob

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/subtle"
)

// CMAC returns the AES-CMAC (RFC 4493, NIST SP 800-38B) of message. block must be an AES cipher, with
// any key size.
func CMAC(block cipher.Block, message []byte) [16]byte {
	// CMAC is a CBC-MAC whose last block is masked with a subkey, which is derived by doubling the encryption
	// of a zero block. last starts as that subkey, and the padding and the final bytes are then XORed into it.
	var state, last [aes.BlockSize]byte
	block.Encrypt(last[:], last[:])
	last = double(last) // subkey K1 masks a complete last block

	for len(message) > aes.BlockSize {
		subtle.XORBytes(state[:], state[:], message[:aes.BlockSize])
		block.Encrypt(state[:], state[:])
		message = message[aes.BlockSize:]
	}
	if len(message) < aes.BlockSize {
		last = double(last)        // subkey K2 masks a padded last block
		last[len(message)] ^= 0x80 // the padding is 0x80 followed by zeros
	}
	subtle.XORBytes(last[:], last[:], message)
	subtle.XORBytes(state[:], state[:], last[:])
	block.Encrypt(state[:], state[:])
	return state
}

// double multiplies b by x in GF(2^128). It does not branch on b, which is secret.
func double(b [aes.BlockSize]byte) [aes.BlockSize]byte {
	var out [aes.BlockSize]byte
	carry := byte(0)
	for i := len(b) - 1; i >= 0; i-- {
		out[i] = b[i]<<1 | carry
		carry = b[i] >> 7
	}
	out[len(out)-1] ^= 0x87 & -carry // reduce modulo x^128 + x^7 + x^2 + x + 1
	return out
}
