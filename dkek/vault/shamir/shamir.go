// Package shamir splits a secret into shares, of which a chosen number give it back and fewer tell
// nothing about it.
//
// It can take the place of the package of the same name in github.com/hashicorp/vault, which is one
// small part of a module with hundreds of requirements. The shares of both are alike:
//
//	go mod edit -replace=github.com/hashicorp/vault=/path/to/keycustodian/dkek/vault
//
// Each byte of the secret is the value at 0 of its own polynomial over GF(2^8), whose other
// coefficients are random. A share has the polynomials' values at one point, and then that point.
package shamir

import (
	"crypto/rand"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
)

// ShareOverhead is how many bytes longer than the secret a share is.
const ShareOverhead = 1

// maxShares is the number of points other than 0.
const maxShares = 255

// Split makes as many shares as parts says. Any threshold of them give the secret back.
func Split(secret []byte, parts, threshold int) ([][]byte, error) {
	switch {
	case threshold < 2 || threshold > parts || parts > maxShares:
		return nil, fmt.Errorf("shamir: %d of %d shares: want 2 or more, of at most %d", threshold, parts, maxShares)
	case len(secret) == 0:
		return nil, errors.New("shamir: the secret is empty")
	}
	shares := make([][]byte, parts)
	for i, point := range mathrand.Perm(maxShares)[:parts] { // points are no secret, but distinct and not 0
		shares[i] = make([]byte, len(secret)+ShareOverhead)
		shares[i][len(secret)] = byte(point + 1)
	}
	coefficients := make([]byte, threshold-1)
	defer clear(coefficients)
	for i, value := range secret {
		rand.Read(coefficients) // it never fails
		for _, share := range shares {
			point := share[len(secret)]
			var y byte
			for _, coefficient := range coefficients {
				y = multiply(y^coefficient, point)
			}
			share[i] = y ^ value
		}
	}
	return shares, nil
}

// Combine returns the secret of which these are shares. It cannot tell whether they are enough, of
// one secret, and undamaged: without that, the result is a wrong secret and no error.
func Combine(parts [][]byte) ([]byte, error) {
	if len(parts) < 2 {
		return nil, fmt.Errorf("shamir: %d shares: want 2 or more", len(parts))
	}
	size := len(parts[0]) - ShareOverhead
	if size < 1 {
		return nil, errors.New("shamir: a share is too short")
	}
	var seen [maxShares + 1]bool
	for _, share := range parts {
		if len(share) != size+ShareOverhead {
			return nil, errors.New("shamir: the shares have different lengths")
		}
		if point := share[size]; seen[point] {
			return nil, errors.New("shamir: two shares are of the same point")
		} else {
			seen[point] = true
		}
	}
	secret := make([]byte, size)
	for i, share := range parts {
		weight := lagrangeWeight(i, parts)
		for j := range secret {
			secret[j] ^= multiply(weight, share[j])
		}
	}
	return secret, nil
}

// lagrangeWeight returns what the value of share i is multiplied by in Lagrange's formula for the value
// at 0.
func lagrangeWeight(i int, parts [][]byte) byte {
	last := len(parts[i]) - 1
	own := parts[i][last]
	above, below := byte(1), byte(1)
	for j, share := range parts {
		if j != i {
			above = multiply(above, share[last])
			below = multiply(below, share[last]^own)
		}
	}
	return multiply(above, invert(below))
}

// multiply returns the product in GF(2^8) modulo x^8+x^4+x^3+x+1. It has no branch and no table, so
// its time tells nothing about a and b.
func multiply(a, b byte) byte {
	var product byte
	for range 8 {
		product ^= a & -(b & 1)
		b >>= 1
		a = a<<1 ^ 0x1b&-(a>>7)
	}
	return product
}

// invert returns a to the power of 254, by which a gives 1 unless it is 0.
func invert(a byte) byte {
	result := byte(1)
	for range 7 {
		a = multiply(a, a)
		result = multiply(result, a)
	}
	return result
}
