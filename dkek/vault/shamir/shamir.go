// Package shamir implements Shamir's secret sharing. [Split] divides a secret into shares, and [Combine]
// reconstructs it from any threshold of them. Fewer shares reveal nothing about the secret but its length.
// This package is for programs that embed a node and want to avoid depending on Vault's module. Its API is
// that of github.com/hashicorp/vault/shamir.
//
// The package is a drop-in replacement for github.com/hashicorp/vault/shamir, and uses the same
// share format. That package is a small part of a module with hundreds of dependencies, which a
// program can avoid as follows:
//
//	go mod edit -replace=github.com/hashicorp/vault=/path/to/keycustodian/dkek/vault
//
// Each byte of the secret is the constant term of its own polynomial over GF(2^8). The polynomial
// has threshold-1 further coefficients, which are random. A share consists of the value of each
// polynomial at some non-zero x coordinate, followed by that coordinate:
//
//	y[0], y[1], ..., y[len(secret)-1], x
//
// In GF(2^8), addition and subtraction are both XOR.
package shamir

import (
	"crypto/rand"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
)

// ShareOverhead is the number of bytes by which a share is longer than the secret.
const ShareOverhead = 1

// maxShares is the number of non-zero x coordinates in GF(2^8). The share at 0 would be the secret
// itself.
const maxShares = 255

// Split divides secret into the given number of shares, any threshold of which can reconstruct it.
// The secret must not be empty, and 2 <= threshold <= parts <= 255 must hold.
func Split(secret []byte, parts, threshold int) ([][]byte, error) {
	switch {
	case threshold < 2 || threshold > parts || parts > maxShares:
		return nil, fmt.Errorf("shamir: %d of %d shares: want 2 or more, of at most %d", threshold, parts, maxShares)
	case len(secret) == 0:
		return nil, errors.New("shamir: the secret is empty")
	}

	// Give each share a distinct x coordinate from 1 to 255. The coordinates are not secret, so
	// they need no cryptographic randomness.
	shares := make([][]byte, parts)
	for i, n := range mathrand.Perm(maxShares)[:parts] {
		shares[i] = make([]byte, len(secret)+ShareOverhead)
		shares[i][len(secret)] = byte(n + 1)
	}

	coefficients := make([]byte, threshold-1) // highest degree first, without the constant term
	defer clear(coefficients)
	for i, secretByte := range secret {
		rand.Read(coefficients) // never returns an error
		for _, share := range shares {
			// Evaluate the polynomial at x by Horner's method.
			x := share[len(secret)]
			var y byte
			for _, coefficient := range coefficients {
				y = multiply(y^coefficient, x)
			}
			share[i] = y ^ secretByte
		}
	}
	return shares, nil
}

// Combine reconstructs a secret from shares that [Split] returned.
//
// It checks only that there are at least two shares, of equal and valid length and with distinct x
// coordinates. If the shares are fewer than the threshold, are damaged, or belong to different
// secrets, Combine returns a wrong secret and no error.
func Combine(shares [][]byte) ([]byte, error) {
	if len(shares) < 2 {
		return nil, fmt.Errorf("shamir: %d shares: want 2 or more", len(shares))
	}
	secretLen := len(shares[0]) - ShareOverhead
	if secretLen < 1 {
		return nil, errors.New("shamir: a share is too short")
	}
	var seen [maxShares + 1]bool // indexed by x coordinate
	for _, share := range shares {
		if len(share) != secretLen+ShareOverhead {
			return nil, errors.New("shamir: the shares have different lengths")
		}
		if x := share[secretLen]; seen[x] {
			return nil, errors.New("shamir: two shares are of the same point")
		} else {
			seen[x] = true
		}
	}

	// By Lagrange interpolation, each polynomial's value at 0 is a weighted sum of its values in
	// the shares.
	secret := make([]byte, secretLen)
	for i, share := range shares {
		weight := lagrangeWeight(i, shares)
		for j := range secret {
			secret[j] ^= multiply(weight, share[j])
		}
	}
	return secret, nil
}

// lagrangeWeight returns the value at 0 of the Lagrange basis polynomial for shares[i]. That is the
// product of xj / (xj - xi) over all j != i, where xj is the x coordinate of shares[j].
func lagrangeWeight(i int, shares [][]byte) byte {
	last := len(shares[i]) - 1 // position of the x coordinate in a share
	xi := shares[i][last]
	numerator, denominator := byte(1), byte(1)
	for j, share := range shares {
		if j != i {
			numerator = multiply(numerator, share[last])
			denominator = multiply(denominator, share[last]^xi)
		}
	}
	return multiply(numerator, invert(denominator))
}

// multiply returns the product of a and b in GF(2^8), modulo the polynomial x^8 + x^4 + x^3 + x + 1.
//
// To run in constant time, it uses no lookup table and does not branch on its arguments. Instead it
// negates a bit to obtain a mask: 0x00 for 0, and 0xff for 1.
func multiply(a, b byte) byte {
	var product byte
	for range 8 {
		// If the low bit of b is set, add a to the product.
		product ^= a & -(b & 1)
		b >>= 1
		// Multiply a by x. If that shifts out the high bit, add x^8 = x^4 + x^3 + x + 1, which is 0x1b.
		a = a<<1 ^ 0x1b&-(a>>7)
	}
	return product
}

// invert returns the multiplicative inverse of a in GF(2^8), or 0 if a is 0.
//
// Since a^255 = 1 for every non-zero a, the inverse is a^254 = a^2 * a^4 * ... * a^128.
func invert(a byte) byte {
	result := byte(1)
	for range 7 {
		a = multiply(a, a)
		result = multiply(result, a)
	}
	return result
}
