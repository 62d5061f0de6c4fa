package dkek

// This file implements the arithmetic needed to combine Shamir shares. It works in GF(2^8) with the
// AES polynomial x^8+x^4+x^3+x+1, the field in which hashicorp/vault/shamir splits secrets. In this
// field, addition and subtraction are both XOR.
//
// The code uses no lookup tables and does not branch on secret data, so neither its timing nor its
// cache accesses reveal a share.

// gfMultiply returns the product of a and b, computed by shifting and adding.
func gfMultiply(a, b byte) byte {
	const reduction = 0x1b // x^4+x^3+x+1, which equals x^8 in this field

	var product byte
	for range 8 {
		// Negating a bit yields the mask 0x00 or 0xff, which takes the place of a branch.
		addMask := -(b & 1)
		overflowMask := -(a >> 7)

		product ^= a & addMask                    // add a if the lowest bit of b is set
		a = (a << 1) ^ (reduction & overflowMask) // multiply a by x
		b >>= 1
	}
	return product
}

// gfInvert returns the multiplicative inverse of a, or 0 if a is 0. Every nonzero element satisfies
// a^255 = 1, so the inverse is a^254.
func gfInvert(a byte) byte {
	result := byte(1)
	power := a
	for range 7 { // 254 = 2+4+8+16+32+64+128
		power = gfMultiply(power, power)
		result = gfMultiply(result, power)
	}
	return result
}

// lagrangeCoefficient returns the factor by which the y value of point i is multiplied when a
// polynomial is interpolated at 0: the product of xs[j] / (xs[j] - xs[i]) over all j != i.
//
// xs holds the x coordinates of the points, which must be distinct and nonzero. They are public, so
// the result is not secret.
func lagrangeCoefficient(xs []byte, i int) byte {
	result := byte(1)
	for j := range xs {
		if j != i {
			result = gfMultiply(result, gfMultiply(xs[j], gfInvert(xs[j]^xs[i])))
		}
	}
	return result
}

// addScaled adds factor*y[i] to each sum[i]. The slices must have the same length.
func addScaled(sum, y []byte, factor byte) {
	for i := range sum {
		sum[i] ^= gfMultiply(y[i], factor)
	}
}

// xorInto XORs src into dst. The slices must have the same length.
func xorInto(dst, src []byte) { addScaled(dst, src, 1) }
