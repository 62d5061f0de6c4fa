// Package passwordparts recovers the password of a DKEK share file from the parts that its custodians hold. With
// --pwd-shares-threshold, sc-hsm-tool generates the password, splits it with Shamir's secret sharing, and shows each
// custodian one part: a prime, a share ID and a share value.
//
// Collect the parts with [Parts.Add], and then call [Parts.Passwords].
package passwordparts

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// valueSize is the length in bytes of a password and of a share value.
const valueSize = 8

// Max is the maximum number of custodians.
const Max = 255

// Parts collects the parts of one password. The zero value is empty and ready to use.
type Parts struct {
	prime  field // the modulus that all parts share; its methods compute modulo the prime
	ids    []uint64
	values []*secret.Bytes // in the order of ids
}

// Add parses and adds one custodian's part, which consists of three lines with optional [Labels]. An error identifies
// the invalid line without quoting it.
func (p *Parts) Add(text *secret.Bytes) error {
	var err error
	text.With(func(text []byte) {
		var parsed part
		if parsed, err = p.parsePart(text); err != nil {
			return
		}
		if parsed.lines < len(Labels) {
			err = fmt.Errorf("the %s is missing: a password part must have all three lines that sc-hsm-tool printed",
				lineNames[parsed.lines])
			return
		}
		value := secret.New(valueSize)
		value.With(func(b []byte) { binary.BigEndian.PutUint64(b, parsed.value) })
		p.prime, p.ids, p.values = parsed.prime, append(p.ids, parsed.id), append(p.values, value)
	})
	return err
}

// Check returns an error if [Parts.Add] would reject one of the lines typed so far. The part may be incomplete.
func (p *Parts) Check(typed []byte) error {
	_, err := p.parsePart(typed)
	return err
}

// SamePassword reports whether p and others belong to the same password. It compares their primes, because
// sc-hsm-tool chooses a new prime for each password.
func (p *Parts) SamePassword(others *Parts) bool { return p.prime == others.prime }

// Passwords returns one or two candidate passwords, the more likely one first. Only decrypting the share file shows
// whether there are enough parts, and whether their values are correct.
//
// A password has 8 bytes, including any leading zeros. (sc-hsm-tool omits those, and then fails to decrypt its own
// file.)
//
// The parts yield the password modulo the prime, which is the first candidate. Before version 0.16, sc-hsm-tool also
// generated passwords that are larger than the prime. The second candidate is therefore the first plus the prime, if
// that sum fits in 8 bytes.
func (p *Parts) Passwords() []*secret.Bytes {
	remainder := secret.New(valueSize)
	passwords := []*secret.Bytes{remainder}
	remainder.With(func(sum []byte) {
		// Lagrange interpolation at 0. sum is the memory of remainder, so the password is built up inside the secret.
		for i, value := range p.values {
			value.With(func(y []byte) {
				term := p.prime.mul(binary.BigEndian.Uint64(y), p.prime.lagrangeCoefficient(p.ids, i))
				binary.BigEndian.PutUint64(sum, p.prime.add(binary.BigEndian.Uint64(sum), term))
			})
		}
		if larger := binary.BigEndian.Uint64(sum) + uint64(p.prime); larger >= uint64(p.prime) { // no overflow
			other := secret.New(valueSize)
			other.With(func(b []byte) { binary.BigEndian.PutUint64(b, larger) })
			passwords = append(passwords, other)
		}
	})
	return passwords
}

// Wipe overwrites the share values in memory.
func (p *Parts) Wipe() {
	for _, value := range p.values {
		value.Wipe()
	}
}

func (p *Parts) hasID(id uint64) bool { return slices.Contains(p.ids, id) }
