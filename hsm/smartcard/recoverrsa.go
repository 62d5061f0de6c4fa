package smartcard

import (
	"context"
	"crypto"
	"crypto/rsa"
	"errors"
	"math"
	"math/big"

	"github.com/keycustodian/keycustodian/hsm"
)

// recoverRSA computes the public key (n, e) of the RSA key in slot, which a card does not return after an unwrap. It
// uses only the card's private operation f(x) = x^d mod n.
//
// expected is an optional hint, which is returned if it maps f(2) back to 2. Otherwise recoverRSA finds n as the
// greatest common divisor of several numbers f(a)*f(b) - f(a*b), each of which is a multiple of n, and then searches
// for e.
func (d *Device) recoverRSA(ctx context.Context, op string, slot hsm.Slot,
	expected crypto.PublicKey) (crypto.PublicKey, error) {
	private, size, err := d.privateOperation(ctx, op, slot)
	if err != nil {
		return nil, err
	}
	root, err := private(2) // the e-th root of 2, modulo n
	if err != nil {
		return nil, err
	}
	if key, ok := expected.(*rsa.PublicKey); ok && key.Size() == size && isRootOfTwo(root, key.E, key.N) {
		return key, nil
	}
	n := new(big.Int)
	for _, pair := range [][2]int64{{2, 2}, {2, 3}, {3, 3}, {2, 5}, {3, 5}, {5, 5}, {2, 7}, {3, 7}} {
		a, err := private(pair[0])
		if err != nil {
			return nil, err
		}
		b, err := private(pair[1])
		if err != nil {
			return nil, err
		}
		ab, err := private(pair[0] * pair[1])
		if err != nil {
			return nil, err
		}
		multiple := new(big.Int).Mul(a, b)
		multiple.Sub(multiple, ab).Abs(multiple)
		n.GCD(nil, nil, n, multiple)
		removeSmallFactors(n)
		if n.BitLen() != 8*size {
			continue // n is not yet the modulus
		}
		if e, found := findExponent(root, n); found {
			return &rsa.PublicKey{N: n, E: e}, nil
		}
	}
	return nil, d.fail(op, hsm.ErrUnsupported, "cannot find the public half of this RSA key")
}

// isRootOfTwo reports whether root^e = 2 (mod n).
func isRootOfTwo(root *big.Int, e int, n *big.Int) bool {
	return e > 1 && new(big.Int).Exp(root, big.NewInt(int64(e)), n).Cmp(big.NewInt(2)) == 0
}

// findExponent returns the e below 2^31 for which root^e = 2 (mod n). If that is not 65537, it uses the baby-step
// giant-step algorithm: e = i*step - j if root^(i*step) = 2*root^j. The search takes up to 100,000 multiplications
// and does not use the card.
func findExponent(root, n *big.Int) (e int, found bool) {
	const usualExponent, step, limit = 65537, 1 << 15, 1 << 31
	if isRootOfTwo(root, usualExponent, n) {
		return usualExponent, true
	}
	scratch, mask := new(big.Int), new(big.Int).SetUint64(math.MaxUint64)
	low64 := func(x *big.Int) uint64 { return scratch.And(x, mask).Uint64() }

	babySteps := make(map[uint64]int64, step) // maps the low 64 bits of 2*root^j to j
	x := big.NewInt(2)
	for j := range int64(step) {
		babySteps[low64(x)] = j
		x.Mul(x, root).Mod(x, n)
	}

	giantStep := new(big.Int).Exp(root, big.NewInt(step), n)
	x.Set(giantStep) // from here on, x is root^power
	for power := int64(step); power <= limit; power += step {
		if j, ok := babySteps[low64(x)]; ok {
			e = int(power - j)
			return e, isRootOfTwo(root, e, n) // only 64 bits have been compared so far
		}
		x.Mul(x, giantStep).Mod(x, n)
	}
	return 0, false
}

// removeSmallFactors divides n, a multiple of a modulus, by its small prime factors. The modulus has none, but its
// multiples often share some: every second multiple is even.
func removeSmallFactors(n *big.Int) {
	if n.Sign() == 0 {
		return
	}
	remainder := new(big.Int)
	for _, prime := range []int64{2, 3, 5, 7, 11, 13, 17, 19, 23, 29, 31, 37, 41, 43, 47} {
		p := big.NewInt(prime)
		for remainder.Rem(n, p).Sign() == 0 {
			n.Quo(n, p)
		}
	}
}

// privateOperation returns a function that applies the RSA private key in slot to a small number and caches the
// result. It also returns the key's size in bytes, which it finds by trying inputs of each supported size.
func (d *Device) privateOperation(
	ctx context.Context, op string, slot hsm.Slot,
) (func(int64) (*big.Int, error), int, error) {
	cache := map[int64]*big.Int{}
	command := func(number int64, size int) apdu {
		return signCommand(slot, algorithmRSARaw, big.NewInt(number).FillBytes(make([]byte, size)))
	}
	detail := "this RSA key does not work without padding, whatever its size: " + readerHint
	for _, size := range []int{2048 / 8, 1024 / 8, 3072 / 8, 4096 / 8} {
		out, word, err := d.sendWithRetry(ctx, op, command(2, size))
		if errors.Is(err, hsm.ErrTooLarge) { // too large for the reader, but the key may be smaller
			detail = "the reader carries too little to use this RSA key: use another reader, or another device"
			continue
		}
		if err != nil {
			return nil, 0, err
		}
		// If size is correct, the card's status word reports success and the result has size bytes. A card may
		// omit the result's leading zero bytes, so up to maxZeros fewer are accepted.
		if word != statusOK || len(out) > size || len(out) < size-maxZeros {
			continue // the key has a different size
		}
		cache[2] = new(big.Int).SetBytes(out)
		return func(number int64) (*big.Int, error) {
			if known := cache[number]; known != nil {
				return known, nil
			}
			out, err := d.execute(ctx, op, command(number, size))
			if err != nil {
				return nil, err
			}
			cache[number] = new(big.Int).SetBytes(out)
			return cache[number], nil
		}, size, nil
	}
	return nil, 0, d.fail(op, hsm.ErrUnsupported, detail)
}
