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
// The fast path guesses g = gcd(p-1, q-1), which is usually small:
//
//  1. e*d - 1 is a multiple of lcm(p-1, q-1) = phi/g, so g*(e*d-1) = k*phi for some k < e*g.
//  2. n is a close approximation of phi, since n - phi has only half as many bits as n. Therefore k is
//     g*(e*d-1)/n, rounded up.
//  3. Dividing g*(e*d-1) by k yields phi, and phi determines the primes.
//
// This takes microseconds. If no guess succeeds, the fallback is a general method that takes milliseconds.
func recoverPrimes(n, d *big.Int, e int) (p, q *big.Int, err error) {
	one := big.NewInt(1)
	edMinusOne := new(big.Int).Mul(d, big.NewInt(int64(e)))
	edMinusOne.Sub(edMinusOne, one)
	defer wipeInts(edMinusOne)
	if edMinusOne.Sign() <= 0 {
		return nil, nil, fmt.Errorf("%w: private exponent", ErrMalformed)
	}
	k, phi, remainder, product := new(big.Int), new(big.Int), new(big.Int), new(big.Int)
	defer wipeInts(k, phi, remainder, product)
	for g := int64(1); g <= maxGCD; g++ {
		product.Mul(edMinusOne, big.NewInt(g))
		k.Div(product, n)
		k.Add(k, one)
		phi.QuoRem(product, k, remainder)
		if remainder.Sign() != 0 {
			continue
		}
		if p, q = primesFromPhi(n, phi); p != nil {
			return p, q, nil
		}
	}
	return primesFromRootOfUnity(n, edMinusOne)
}

// primesFromPhi returns p and q as the roots of x^2 - (n+1-phi)x + n = 0, since p+q = n+1-phi. It returns
// nil, nil if there are no two positive integer roots, as happens when phi is wrong.
func primesFromPhi(n, phi *big.Int) (p, q *big.Int) {
	sum := new(big.Int).Sub(n, phi)
	sum.Add(sum, big.NewInt(1))
	// By the quadratic formula, p = (sum + root)/2, where root = sqrt(sum^2 - 4n).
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
// SP 800-56B, appendix C.1). Each base that it tries yields such a root with a probability of at least one half.
func primesFromRootOfUnity(n, edMinusOne *big.Int) (p, q *big.Int, err error) {
	const firstBase, attempts = 2, 40
	one := big.NewInt(1)
	minusOne := new(big.Int).Sub(n, one)
	// Write e*d - 1 as odd * 2^twos.
	twos := edMinusOne.TrailingZeroBits()
	odd := new(big.Int).Rsh(edMinusOne, twos)
	x, y := new(big.Int), new(big.Int)
	defer wipeInts(odd, x, y)
	for base := int64(firstBase); base < firstBase+attempts; base++ {
		// Starting from base^odd, square x until its square, y, is 1.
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
			continue // a trivial root reveals no factor
		}
		// n divides (x-1)*(x+1) but neither term, so x-1 shares exactly one prime with n.
		p = new(big.Int).GCD(nil, nil, x.Sub(x, one), n)
		q = new(big.Int).Div(n, p)
		if p.Cmp(q) < 0 {
			p, q = q, p
		}
		return p, q, nil
	}
	return nil, nil, fmt.Errorf("%w: private exponent does not belong to the modulus", ErrMalformed)
}
