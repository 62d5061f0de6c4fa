package keyblob

import (
	"crypto/rsa"
	"fmt"
	"math"
	"math/big"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// encode validates the key, and appends its size in bits, the private exponent d, the modulus n and the public
// exponent e to the plaintext of a blob.
func (k RSA) encode(w *writer) error {
	if k.Key == nil || k.Key.N == nil || k.Key.D == nil {
		return fmt.Errorf("%w: no key", ErrMalformed)
	}
	bits := k.Key.N.BitLen()
	if err := checkRSABits(bits); err != nil {
		return err
	}
	if len(k.Key.Primes) != 2 {
		return fmt.Errorf("%w: %d primes: only two", ErrUnsupported, len(k.Key.Primes))
	}
	// The error of Validate contains no key material, so it is safe to pass on.
	if err := k.Key.Validate(); err != nil {
		return fmt.Errorf("%w: %w", ErrMalformed, err)
	}
	size := (bits + 7) / 8
	if k.Key.D.Sign() <= 0 || k.Key.D.Cmp(k.Key.N) >= 0 {
		return fmt.Errorf("%w: private exponent out of range", ErrMalformed)
	}
	w.uint16(bits)
	w.number(k.Key.D, size)
	w.number(k.Key.N, size)
	w.lengthPrefixed(big.NewInt(int64(k.Key.E)).Bytes())
	return nil
}

// decodeRSA reads d, n, e and computes the primes from them. crypto/rsa needs the primes,
// which make signing four times faster. algorithms is the list of permitted algorithms from the blob's
// header, and is passed through to the result.
func decodeRSA(r *reader, bits int, algorithms []byte) (PrivateKey, error) {
	if err := checkRSABits(bits); err != nil {
		return nil, err
	}
	size := (bits + 7) / 8
	d := readInt(r, size, "private exponent")
	defer wipeInts(d)
	n, e, err := readRSAPublic(r, bits)
	if err != nil {
		return nil, err
	}
	p, q, err := recoverPrimes(n, d, e)
	if err != nil {
		return nil, err
	}
	return finishRSA(&rsa.PrivateKey{
		PublicKey: rsa.PublicKey{N: n, E: e},
		D:         new(big.Int).Set(d), Primes: []*big.Int{p, q},
	}, algorithms)
}

// decodeRSACRT reads a key in Chinese remainder theorem (CRT) form: dP, dQ, p, qInv, q, n, e. It computes d.
func decodeRSACRT(r *reader, bits int, algorithms []byte) (PrivateKey, error) {
	if err := checkRSABits(bits); err != nil {
		return nil, err
	}
	half := (bits + 15) / 16 // half the length of the modulus, in bytes
	key := new(rsa.PrivateKey)
	key.Precomputed.Dp = readInt(r, half, "dP")
	key.Precomputed.Dq = readInt(r, half, "dQ")
	p := readInt(r, half, "p")
	key.Precomputed.Qinv = readInt(r, half, "qInv")
	q := readInt(r, half, "q")
	key.Primes = []*big.Int{p, q}
	n, e, err := readRSAPublic(r, bits)
	if err != nil {
		RSA{Key: key}.Wipe()
		return nil, err
	}
	key.N, key.E = n, e
	if key.D, err = privateExponent(p, q, e); err != nil {
		RSA{Key: key}.Wipe()
		return nil, err
	}
	return finishRSA(key, algorithms)
}

// finishRSA precomputes the CRT values of key and validates it. It wipes an invalid key.
func finishRSA(key *rsa.PrivateKey, algorithms []byte) (PrivateKey, error) {
	key.Precompute()
	if err := key.Validate(); err != nil {
		RSA{Key: key}.Wipe()
		return nil, fmt.Errorf("%w: %w", ErrMalformed, err)
	}
	return RSA{Key: key, Algorithms: algorithms}, nil
}

func checkRSABits(bits int) error {
	if bits < minRSABits || bits > maxRSABits || bits%8 != 0 {
		return fmt.Errorf("%w: %d bits: must be %d to %d, in whole bytes", ErrUnsupported, bits, minRSABits, maxRSABits)
	}
	return nil
}

// readInt reads an integer of at most size bytes. A failure is stored in r, and reported by r.checkPadding.
func readInt(r *reader, size int, name string) *big.Int {
	b := r.number(size, name)
	defer secret.Wipe(b)
	return new(big.Int).SetBytes(b)
}

// readRSAPublic reads n and e, and checks that only padding follows. It also reports any earlier failed read of r.
func readRSAPublic(r *reader, bits int) (*big.Int, int, error) {
	size := (bits + 7) / 8
	n := readInt(r, size, "modulus")
	e := readInt(r, size, "public exponent")
	if err := r.checkPadding(); err != nil {
		return nil, 0, err
	}
	if n.BitLen() != bits {
		return nil, 0, fmt.Errorf("%w: the modulus does not have %d bits", ErrMalformed, bits)
	}
	if n.Bit(0) == 0 {
		return nil, 0, fmt.Errorf("%w: modulus is even", ErrMalformed)
	}
	inRange := e.IsInt64() && e.Int64() >= 3 && e.Int64() <= math.MaxInt32
	if !inRange || e.Bit(0) == 0 {
		return nil, 0, fmt.Errorf("%w: the public exponent must be odd, 3 to 2^31-1", ErrUnsupported)
	}
	return n, int(e.Int64()), nil
}

// privateExponent returns e^-1 mod lcm(p-1, q-1), as FIPS 186-5 requires.
func privateExponent(p, q *big.Int, e int) (*big.Int, error) {
	one := big.NewInt(1)
	p1, q1 := new(big.Int).Sub(p, one), new(big.Int).Sub(q, one)
	defer wipeInts(p1, q1)
	if p1.Sign() <= 0 || q1.Sign() <= 0 {
		return nil, fmt.Errorf("%w: primes", ErrMalformed)
	}
	// lambda = lcm(p1, q1) = p1 / gcd(p1, q1) * q1, computed in place.
	lambda := new(big.Int).GCD(nil, nil, p1, q1)
	lambda.Mul(lambda.Div(p1, lambda), q1)
	defer wipeInts(lambda)
	d := new(big.Int).ModInverse(big.NewInt(int64(e)), lambda)
	if d == nil {
		return nil, fmt.Errorf("%w: public exponent does not fit the primes", ErrMalformed)
	}
	return d, nil
}
