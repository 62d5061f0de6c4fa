package dkek

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Person is someone who keeps a share of an escrow. An escrow deals the DKEK again, to people
// instead of nodes. Each share is encrypted to its person's own age key.
type Person struct {
	Name string `cbor:"1,keyasint"` // 1 to MaxPersonNameLen of a-z, 0-9, '.', '_' and '-', the first a letter or digit
	// Recipient is the person's public key: an age X25519 recipient, 62 characters that begin with
	// age1. Only its form is checked here. Its checksum, and whether it is a point, are checked
	// when something is encrypted to it.
	Recipient string `cbor:"2,keyasint"`
}

// MaxPersonNameLen is the longest name of a person in bytes.
const MaxPersonNameLen = 63

const (
	personDomain       = "keycustodian dkek person v1\x00"
	ageRecipientPrefix = "age1"
	ageRecipientLen    = 62
	bech32Alphabet     = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
)

// Validate refuses, with [ErrInvalidPlan], a name or a recipient of the wrong form. The error does not
// repeat the wrong text, which may be the person's secret key.
func (p Person) Validate() error {
	const letters = "abcdefghijklmnopqrstuvwxyz0123456789"
	if len(p.Name) < 1 || len(p.Name) > MaxPersonNameLen || strings.Trim(p.Name, letters+"._-") != "" || !strings.Contains(letters, p.Name[:1]) {
		return fmt.Errorf("dkek: person: %w: a name has 1 to %d of a-z, 0-9, '.', '_' and '-', and begins with a letter or digit", ErrInvalidPlan, MaxPersonNameLen)
	}
	if len(p.Recipient) != ageRecipientLen || !strings.HasPrefix(p.Recipient, ageRecipientPrefix) || strings.Trim(p.Recipient[len(ageRecipientPrefix):], bech32Alphabet) != "" {
		return fmt.Errorf("dkek: person %s: %w: the given text is no age recipient: that is age1 and 58 more characters, the public line of an age key",
			p.Name, ErrInvalidPlan)
	}
	return nil
}

// Holder returns a person's entry in the plan of an escrow. The ceremony's ID is part of it, and
// so of every commitment. So shares from two escrows do not fit together, even if both are to the
// same people.
func (p Person) Holder(ceremony [16]byte) Holder {
	b := append([]byte(personDomain), ceremony[:]...)
	b = append(b, p.Recipient...)
	node := sha256.Sum256(append(b, p.Name...)) // the recipient always has the same length
	h := Holder{Fingerprint: sha256.Sum256([]byte(personDomain + p.Recipient))}
	copy(h.Node[:], node[:])
	return h
}

// SortPeople puts people into the order of an escrow's holders.
func SortPeople(ceremony [16]byte, people []Person) {
	slices.SortFunc(people, func(a, b Person) int {
		x, y := a.Holder(ceremony).Node, b.Holder(ceremony).Node
		return bytes.Compare(x[:], y[:])
	})
}

// Escrows refuses, with [ErrInvalidPlan], a plan that is not an escrow to these people, in the plan's
// order. The plan must name the sharing that it was dealt from, and have a threshold of at least
// two. [Plan.EscrowOf] compares it with that sharing.
func (p *Plan) Escrows(ceremony [16]byte, people []Person) error {
	fail := func(format string, args ...any) error {
		return fmt.Errorf("dkek: escrow plan: %w: %s", ErrInvalidPlan, fmt.Sprintf(format, args...))
	}
	if err := validatePeople(people); err != nil { // first, since the plan has no names
		return err
	}
	if err := p.Validate(); err != nil {
		return err
	}
	switch {
	case p.Previous == Hash{}:
		return fail("it names no sharing that it was dealt from")
	case p.Threshold < 2:
		return fail("threshold %d: one person alone would have the DKEK", p.Threshold)
	case len(people) != len(p.Holders):
		return fail("%d people and %d holders", len(people), len(p.Holders))
	}
	for i, person := range people {
		if person.Holder(ceremony) != p.Holders[i] {
			return fail("holder %d is not %s", i, person.Name)
		}
	}
	return nil
}

// validatePeople refuses two people with the same name or the same key: they would be one person.
func validatePeople(people []Person) error {
	for i, person := range people {
		if err := person.Validate(); err != nil {
			return err
		}
		for _, other := range people[:i] {
			switch {
			case person.Name == other.Name:
				return fmt.Errorf("dkek: escrow plan: %w: two are called %s", ErrInvalidPlan, person.Name)
			case person.Recipient == other.Recipient:
				return fmt.Errorf("dkek: escrow plan: %w: %s and %s have one recipient, and each needs an age key of their own",
					ErrInvalidPlan, other.Name, person.Name)
			}
		}
	}
	return nil
}

// EscrowOf refuses, with [ErrInvalidPlan], the plan of an escrow that was not dealt from this sharing,
// whose check value is kcv. It checks what [Plan.Follows] checks, except that epoch and attempt
// stay the same.
func (p *Plan) EscrowOf(previous *Sharing, kcv KCV) error {
	if p.Epoch != previous.Plan.Epoch || p.Attempt != previous.Plan.Attempt {
		return invalidPlanError("escrow", "epoch and attempt are %d.%d, and the sharing has %d.%d", p.Epoch, p.Attempt, previous.Plan.Epoch, previous.Plan.Attempt)
	}
	if err := p.checkSameDKEKAndOrigin("escrow", previous, kcv, previous.Plan.Origin); err != nil {
		return err
	}
	return p.checkDealersAreQuorum("escrow", previous)
}

// WithSubShare calls f with a holder's sub-share, y (32) || x (1) || salt (16), so that the caller can
// seal it to another kind of key than a node's. f must keep nothing of it.
func (d *SubShares) WithSubShare(holder NodeID, f func(sub []byte)) error {
	i := d.plan.HolderIndex(holder)
	if i < 0 {
		return &ShareError{Op: "give sub-share", Holder: holder, Reason: NotParticipant}
	}
	given := false
	d.subShares[i].data.With(func(p []byte) {
		if given = len(p) == subShareSize; given {
			f(p)
		}
	})
	if !given {
		return &ShareError{Op: "give sub-share", Holder: holder, Reason: Wiped}
	}
	return nil
}

// NewSubShare checks a sub-share from [SubShares.WithSubShare] against its commitment, and copies it. The
// caller wipes sub.
func NewSubShare(sub *Secret, plan *Plan, dealing *Dealing, holder NodeID) (*SubShare, error) {
	const op = "take sub-share"
	i := plan.HolderIndex(holder)
	if i < 0 {
		return nil, &ShareError{Op: op, Holder: holder, Reason: NotParticipant}
	}
	if err := dealing.Validate(plan); err != nil {
		return nil, err
	}
	data, reason := secret.New(subShareSize), Reason("")
	sub.With(func(p []byte) {
		if reason = verifySubShare(plan, dealing, i, p); reason == "" {
			data.With(func(q []byte) { copy(q, p) })
		}
	})
	if reason != "" {
		data.Wipe()
		return nil, &ShareError{Op: op, Holder: holder, Dealer: dealing.Dealer, Reason: reason}
	}
	return &SubShare{dealer: dealing.Dealer, holder: holder, data: data}, nil
}
