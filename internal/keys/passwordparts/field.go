package passwordparts

import (
	"math/big"
	"math/bits"
)

// A field is a finite field, represented by its prime modulus. sc-hsm-tool uses primes of exactly 64 bits.
type field uint64

func (p field) valid() bool {
	return p>>63 == 1 && new(big.Int).SetUint64(uint64(p)).ProbablyPrime(0) // exact below 2^64
}

func (p field) add(a, b uint64) uint64 {
	sum, carry := bits.Add64(a, b, 0)
	if carry == 1 || sum >= uint64(p) {
		sum -= uint64(p)
	}
	return sum
}

func (p field) sub(a, b uint64) uint64 {
	if a < b {
		a += uint64(p) // any overflow is undone by the subtraction
	}
	return a - b
}

func (p field) mul(a, b uint64) uint64 {
	high, low := bits.Mul64(a, b)
	return bits.Rem64(high, low, uint64(p))
}

// inverse returns the multiplicative inverse of a, which is a^(p-2) by Fermat's little theorem.
func (p field) inverse(a uint64) uint64 {
	result := uint64(1)
	for n := uint64(p) - 2; n > 0; n >>= 1 {
		if n&1 == 1 {
			result = p.mul(result, a)
		}
		a = p.mul(a, a)
	}
	return result
}

// lagrangeCoefficient returns the weight of the i-th point when the polynomial through the points with the
// coordinates x is evaluated at 0.
func (p field) lagrangeCoefficient(x []uint64, i int) uint64 {
	numerator, denominator := uint64(1), uint64(1)
	for j := range x {
		if j != i {
			numerator = p.mul(numerator, x[j])
			denominator = p.mul(denominator, p.sub(x[j], x[i]))
		}
	}
	return p.mul(numerator, p.inverse(denominator))
}
