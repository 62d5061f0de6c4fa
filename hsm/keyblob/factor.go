package keyblob

import (
	"fmt"
	"math/big"
)

// A blob of TypeRSA contains the modulus n and the exponents d and e, but not the primes p and q, which
// crypto/rsa needs. This file recovers them. Throughout, phi is (p-1)*(q-1).

// maxGCD is the largest gcd(p-1, q-1) that the fast path of recoverPrimes tries. Larger values are
// rare, because the fraction of keys with a given gcd falls with the square of that gcd.
const maxGCD = 256

// recoverPrimes returns the factors p > q of n, given the private exponent d and the public exponent e.
// math/big is not constant-time. That is acceptable because this function runs once for each unwrap,
// on the host that is about to hold the key.
//
// e*d - 1 is a multiple of lcm(p-1, q-1) = phi/g, where g = gcd(p-1, q-1) is usually small. Therefore
// g*(e*d-1) = k*phi for some k < e*g. Since n - phi has only half as many bits as n, k is g*(e*d-1)/n,
// rounded up. The loop tries each g, computes k and phi, and derives the primes from phi. This takes
// microseconds, whereas the general method to which it falls back takes milliseconds.
func recoverPrimes(n, d *big.Int, e int) (p, q *big.Int, err error) {
	one := big.NewInt(1)
	multiple := new(big.Int).Mul(d, big.NewInt(int64(e)))
	multiple.Sub(multiple, one)
	defer wipeInts(multiple)
	if multiple.Sign() <= 0 {
		return nil, nil, fmt.Errorf("%w: private exponent", ErrMalformed)
	}
	k, phi, remainder, product := new(big.Int), new(big.Int), new(big.Int), new(big.Int)
	defer wipeInts(k, phi, remainder, product)
	for g := int64(1); g <= maxGCD; g++ {
		product.Mul(multiple, big.NewInt(g))
		k.Div(product, n)
		k.Add(k, one)
		if phi.QuoRem(product, k, remainder); remainder.Sign() != 0 {
			continue
		}
		if p, q = primesFromPhi(n, phi); p != nil {
			return p, q, nil
		}
	}
	return primesFromRootOfUnity(n, multiple)
}

// primesFromPhi returns p and q as the roots of x^2 - (n+1-phi)x + n = 0, since p+q = n+1-phi. It returns
// nil, nil if there are no two positive integer roots, as happens when phi is wrong.
func primesFromPhi(n, phi *big.Int) (p, q *big.Int) {
	sum := new(big.Int).Sub(n, phi)
	sum.Add(sum, big.NewInt(1))
	root := new(big.Int).Mul(sum, sum)
	root.Sub(root, new(big.Int).Lsh(n, 2))
	defer wipeInts(sum, root)
	if sum.Sign() <= 0 || root.Sign() <= 0 {
		return nil, nil
	}
	root.Sqrt(root)
	p = new(big.Int).Add(sum, root)
	p.Rsh(p, 1)
	q = new(big.Int).Sub(sum, p)
	product := new(big.Int).Mul(p, q)
	defer wipeInts(product)
	if product.Cmp(n) != 0 {
		wipeInts(p, q)
		return nil, nil
	}
	return p, q
}

// primesFromRootOfUnity factors n by finding a square root of 1 modulo n other than 1 and -1 (NIST
// SP 800-56B, appendix C.1). multiple is e*d - 1. Each of the 40 bases yields such a root with a
// probability of at least one half.
func primesFromRootOfUnity(n, multiple *big.Int) (p, q *big.Int, err error) {
	one := big.NewInt(1)
	minusOne := new(big.Int).Sub(n, one)
	twos := multiple.TrailingZeroBits()
	odd := new(big.Int).Rsh(multiple, twos)
	x, y := new(big.Int), new(big.Int)
	defer wipeInts(odd, x, y)
	for base := int64(2); base < 42; base++ {
		x.Exp(big.NewInt(base), odd, n)
		y.SetInt64(0)
		for range twos {
			y.Mul(x, x)
			y.Mod(y, n)
			if y.Cmp(one) == 0 {
				break
			}
			x.Set(y)
		}
		if y.Cmp(one) != 0 {
			break // base^(e*d-1) is not 1, so d does not match n
		}
		if x.Cmp(one) == 0 || x.Cmp(minusOne) == 0 {
			continue
		}
		p = new(big.Int).GCD(nil, nil, x.Sub(x, one), n)
		q = new(big.Int).Div(n, p)
		if p.Cmp(q) < 0 {
			p, q = q, p
		}
		return p, q, nil
	}
	return nil, nil, fmt.Errorf("%w: private exponent does not belong to the modulus", ErrMalformed)
}
