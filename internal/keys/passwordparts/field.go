package passwordparts

import (
	"math/big"
	"math/bits"
)

// field is the prime of a finite field. It has 64 bits, like every prime of sc-hsm-tool.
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
		a += uint64(p) // may overflow, and the subtraction takes that back
	}
	return a - b
}

func (p field) mul(a, b uint64) uint64 {
	high, low := bits.Mul64(a, b)
	return bits.Rem64(high, low, uint64(p))
}

// inverse returns a^(p-2), which times a is 1 (Fermat).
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

// lagrangeCoefficient returns the factor of the i-th point in the value at 0 of the polynomial through the
// points at x (Lagrange).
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
