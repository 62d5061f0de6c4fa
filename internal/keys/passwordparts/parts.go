// Package passwordparts recovers a password from the parts of its custodians. sc-hsm-tool makes
// such a password for a DKEK share file (--pwd-shares-threshold), divides it by Shamir's scheme,
// and shows each custodian a part: a prime, a share ID and a share value.
package passwordparts

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// valueSize is the length of a password and of a share value in bytes.
const valueSize = 8

// Max is how many custodians there can be.
const Max = 255

// Parts are parts of one password. The zero value has none.
type Parts struct {
	prime  field
	ids    []uint64
	values []*secret.Bytes // in the order of ids
}

// Add reads the part of another custodian: three lines, each with its label or without. Its errors
// name the wrong line, and do not repeat it.
func (p *Parts) Add(text *secret.Bytes) error {
	var err error
	text.With(func(text []byte) {
		var parsed part
		if parsed, err = p.parsePart(text); err != nil {
			return
		}
		if parsed.lines < len(Labels) {
			err = fmt.Errorf("the %s is missing", lineNames[parsed.lines])
			return
		}
		value := secret.New(valueSize)
		value.With(func(b []byte) { binary.BigEndian.PutUint64(b, parsed.value) })
		p.prime, p.ids, p.values = parsed.prime, append(p.ids, parsed.id), append(p.values, value)
	})
	return err
}

// Check returns an error if [Add] would refuse the lines that were typed so far.
func (p *Parts) Check(typed []byte) error {
	_, err := p.parsePart(typed)
	return err
}

// SamePassword reports whether the parts belong to the same password as others: sc-hsm-tool
// chooses another prime for each.
func (p *Parts) SamePassword(others *Parts) bool { return p.prime == others.prime }

// Passwords returns the passwords that the parts can stand for, the likely one first. Whether
// there are enough parts, and whether their values are right, only the share file shows.
//
// A password has 8 bytes, also if the first are zero; sc-hsm-tool itself leaves out those, and
// then does not open its file. Before version 0.16 it also made passwords that are larger than the
// prime. Their parts give the rest of a division by the prime.
func (p *Parts) Passwords() []*secret.Bytes {
	remainder := secret.New(valueSize)
	passwords := []*secret.Bytes{remainder}
	remainder.With(func(sum []byte) {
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

// Wipe overwrites the values.
func (p *Parts) Wipe() {
	for _, value := range p.values {
		value.Wipe()
	}
}

func (p *Parts) hasID(id uint64) bool { return slices.Contains(p.ids, id) }
