package dkek

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// An escrow is an additional sharing of the DKEK whose holders are people instead of nodes. It is
// dealt like a reshare, but does not replace the nodes' sharing. This file maps people to the holders
// of a dealing plan and validates such plans. Package escrow encrypts the sub-shares with age
// (https://age-encryption.org) and defines the file that each person stores. That package obtains each
// sub-share from [SubShares.WithSubShare], and restores a decrypted one with [NewSubShare].

// A Person is someone who holds a share of an escrow.
type Person struct {
	// Name has 1 to MaxPersonNameLen characters from a-z, 0-9, '.', '_' and '-'. It starts with a
	// letter or a digit.
	Name string `cbor:"1,keyasint"`

	// Recipient is the public key to which the person's share is encrypted. It is an age X25519
	// recipient: 62 characters that start with "age1". This package checks only its syntax. The
	// checksum and the key itself are checked when something is encrypted to it.
	Recipient string `cbor:"2,keyasint"`
}

// MaxPersonNameLen is the maximum length of [Person.Name] in bytes.
const MaxPersonNameLen = 63

const (
	personDomain       = "keycustodian dkek person v1\x00" // domain separation prefix for Person.Holder
	ageRecipientPrefix = "age1"
	ageRecipientLen    = 62                                 // including the prefix
	bech32Alphabet     = "qpzry9x8gf2tvdw0s3jn54khce6mua7l" // the characters allowed after the prefix
)

// Validate checks the syntax of the name and the recipient, and returns an error that wraps
// [ErrInvalidPlan] if either is malformed. The error does not quote the malformed text, which may be
// a secret key that was passed by mistake.
func (p Person) Validate() error {
	if !isValidPersonName(p.Name) {
		return fmt.Errorf("dkek: person: %w: a name must have 1 to %d characters (a-z, 0-9, '.', '_' and '-'), "+
			"and begin with a letter or digit", ErrInvalidPlan, MaxPersonNameLen)
	}
	if !hasAgeRecipientSyntax(p.Recipient) {
		return fmt.Errorf("dkek: person %s: %w: the public escrow key must be an age recipient "+
			"(age1 followed by 58 characters)", p.Name, ErrInvalidPlan)
	}
	return nil
}

func isValidPersonName(name string) bool {
	const alphanumeric = "abcdefghijklmnopqrstuvwxyz0123456789"
	if len(name) < 1 || len(name) > MaxPersonNameLen {
		return false
	}
	return containsOnly(name[:1], alphanumeric) && containsOnly(name, alphanumeric+"._-")
}

func hasAgeRecipientSyntax(recipient string) bool {
	data, hasPrefix := strings.CutPrefix(recipient, ageRecipientPrefix)
	return len(recipient) == ageRecipientLen && hasPrefix && containsOnly(data, bech32Alphabet)
}

// containsOnly reports whether every character of s occurs in alphabet.
func containsOnly(s, alphabet string) bool { return strings.Trim(s, alphabet) == "" }

// Holder returns the entry that represents the person in the dealing plan of an escrow. A person has
// no node ID, so one is derived by hashing the ceremony ID, the recipient and the name. In place of the
// fingerprint of a node key, the entry has a hash of the recipient alone.
//
// The commitment to a sub-share (its published hash) covers the holder's ID. Because that ID depends
// on the ceremony, shares from two escrows cannot be mixed, even if both were dealt to the same people.
func (p Person) Holder(ceremonyID [16]byte) Holder {
	// No separators are needed, because only the last field, the name, varies in length.
	input := append([]byte(personDomain), ceremonyID[:]...)
	input = append(input, p.Recipient...)
	idHash := sha256.Sum256(append(input, p.Name...))

	holder := Holder{Fingerprint: sha256.Sum256([]byte(personDomain + p.Recipient))}
	copy(holder.Node[:], idHash[:])
	return holder
}

// SortPeople sorts people by the node IDs that [Person.Holder] derives for them, which is the order
// that [Plan.Holders] requires.
func SortPeople(ceremonyID [16]byte, people []Person) {
	slices.SortFunc(people, func(a, b Person) int {
		idA, idB := a.Holder(ceremonyID).Node, b.Holder(ceremonyID).Node
		return bytes.Compare(idA[:], idB[:])
	})
}

// ValidateEscrowPeople checks that p is a valid dealing plan for an escrow to people, who must be
// listed in the order of p.Holders. If it is not, the error wraps [ErrInvalidPlan].
//
// The plan must have a threshold of at least 2, unless it is for one or two people. The cluster decides who may
// create such an escrow. The plan must also name the sharing from which it is dealt. Use
// [Plan.ValidateEscrowSource] to check the plan against that sharing.
func (p *Plan) ValidateEscrowPeople(ceremonyID [16]byte, people []Person) error {
	fail := func(format string, args ...any) error {
		return fmt.Errorf("dkek: escrow plan: %w: %s", ErrInvalidPlan, fmt.Sprintf(format, args...))
	}
	// Validate the people first, for the better error message. Plan.Validate would also detect that two
	// people have the same key, but it does not know their names.
	if err := validatePeople(people); err != nil {
		return err
	}
	if err := p.Validate(); err != nil {
		return err
	}

	isHolderOf := func(holder Holder, person Person) bool { return holder == person.Holder(ceremonyID) }
	isForOneOrTwo := len(people) <= 2 && slices.EqualFunc(p.Holders, people, isHolderOf)
	switch {
	case p.Previous == Hash{}: // Previous is the hash of the sharing from which the escrow is dealt
		return fail("the source set of DKEK shares is not specified")
	case p.Threshold < 2 && !isForOneOrTwo:
		return fail("threshold %d would give one person the whole DKEK: it must be at least 2", p.Threshold)
	case len(people) != len(p.Holders):
		return fail("the number of people (%d) does not match the number of share holders (%d)",
			len(people), len(p.Holders))
	}
	for i, person := range people {
		if person.Holder(ceremonyID) != p.Holders[i] {
			return fail("share holder %d does not match the person %s", i, person.Name)
		}
	}
	return nil
}

// validatePeople validates each person, and checks that no two have the same name or the same key.
// A duplicate would give one person two shares.
func validatePeople(people []Person) error {
	for i, person := range people {
		if err := person.Validate(); err != nil {
			return err
		}
		for _, other := range people[:i] {
			switch {
			case person.Name == other.Name:
				return fmt.Errorf("dkek: escrow plan: %w: two people have the name %s", ErrInvalidPlan, person.Name)
			case person.Recipient == other.Recipient:
				return fmt.Errorf(
					"dkek: escrow plan: %w: %s and %s have the same escrow key, but each person must have their own",
					ErrInvalidPlan, other.Name, person.Name)
			}
		}
	}
	return nil
}

// ValidateEscrowSource checks that p is a valid dealing plan for an escrow dealt from the sharing
// source, whose DKEK has the check value kcv. If it is not, the error wraps [ErrInvalidPlan].
//
// As in a reshare, p must refer to source by its hash, and keep its cluster, its check value and its
// [Origin] (the record of how the DKEK was created). The dealers must be exactly a threshold of the
// holders of source. Unlike a reshare, an escrow does not replace source, so it keeps the same epoch and
// attempt.
func (p *Plan) ValidateEscrowSource(source *Sharing, kcv KCV) error {
	if p.Epoch != source.Plan.Epoch || p.Attempt != source.Plan.Attempt {
		return invalidPlanError("escrow", "it refers to DKEK share set %d.%d, but its source is set %d.%d",
			p.Epoch, p.Attempt, source.Plan.Epoch, source.Plan.Attempt)
	}
	if err := p.checkSameDKEKAndOrigin("escrow", source, kcv, source.Plan.Origin); err != nil {
		return err
	}
	return p.checkDealersCanReconstruct("escrow", source)
}

// WithSubShare calls f with the plaintext of holder's sub-share, which is a Shamir point and a salt:
// y || x || salt. It lets the caller encrypt the sub-share to a key that [SubShares.SealFor] does not
// support, such as a person's age key. f must not retain the slice or a copy of it.
func (s *SubShares) WithSubShare(holder NodeID, f func(sub []byte)) error {
	i := s.plan.HolderIndex(holder)
	if i < 0 {
		return &ShareError{Op: "give sub-share", Holder: holder, Reason: NotParticipant}
	}
	wiped := false
	s.subShares[i].data.With(func(sub []byte) {
		if len(sub) != subShareSize {
			wiped = true // With passes an empty slice for a wiped secret
			return
		}
		f(sub)
	})
	if wiped {
		return &ShareError{Op: "give sub-share", Holder: holder, Reason: Wiped}
	}
	return nil
}

// NewSubShare is the receiving counterpart of [SubShares.WithSubShare]. It verifies plaintext against
// holder's commitment in dealing, the data that the dealer published, and copies it into a SubShare.
// The caller must wipe both plaintext and the result.
func NewSubShare(plaintext *Secret, plan *Plan, dealing *Dealing, holder NodeID) (*SubShare, error) {
	const op = "take sub-share"
	holderIndex := plan.HolderIndex(holder)
	if holderIndex < 0 {
		return nil, &ShareError{Op: op, Holder: holder, Reason: NotParticipant}
	}
	if err := dealing.Validate(plan); err != nil {
		return nil, err
	}

	data := secret.New(subShareSize)
	var reason Reason
	plaintext.With(func(p []byte) {
		reason = verifySubShare(plan, dealing, holderIndex, p)
		if reason == notRejected {
			data.With(func(dst []byte) { copy(dst, p) })
		}
	})
	if reason != notRejected {
		data.Wipe()
		return nil, &ShareError{Op: op, Holder: holder, Dealer: dealing.Dealer, Reason: reason}
	}
	return &SubShare{dealer: dealing.Dealer, holder: holder, data: data}, nil
}
