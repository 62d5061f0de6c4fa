package dkek

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"fmt"

	"github.com/hashicorp/vault/shamir"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// SubShares holds what one dealer has dealt, until the holders have it. Wipe it when every holder
// has acknowledged, or the attempt has ended.
type SubShares struct {
	redacted
	plan      Plan
	dealing   Dealing
	subShares []*SubShare // in the order of plan.Holders
}

// SubShare is the part that one dealer gave one holder: y (32) || x (1) || salt (16).
type SubShare struct {
	redacted
	dealer, holder NodeID
	data           *Secret
}

// Deal splits a secret of Size bytes for the plan's holders. What s must be depends on the plan:
//
//   - At the first dealing of a DKEK of origin dealt or single, s is nil. Deal draws the secret itself and
//     forgets it.
//   - At a reshare, s is the dealer's [ComputePartial] of the previous sharing.
//   - At an import, s is what was typed in.
//
// The caller wipes s.
func Deal(plan *Plan, dealer NodeID, s *Secret) (*SubShares, error) {
	const op = "deal"
	if err := plan.Validate(); err != nil {
		return nil, err
	}
	if plan.DealerIndex(dealer) < 0 {
		return nil, &ShareError{Op: op, Dealer: dealer, Reason: NotParticipant}
	}
	first := plan.Previous == Hash{}
	switch {
	case s == nil && (!first || plan.Origin == Imported):
		return nil, fmt.Errorf("dkek: deal: no secret was given: a reshare needs the dealer's partial, and an import the share that was typed in")
	case s != nil && first && plan.Origin == Dealt:
		return nil, fmt.Errorf("dkek: deal: origin %q means that the secret is drawn here: none may be given", Dealt)
	case s == nil:
		s = secret.Random(Size)
		defer s.Wipe()
	}
	if s.Len() != Size {
		return nil, &ShareError{Op: op, Dealer: dealer, Reason: BadLength}
	}
	points, err := shamirSplit(s, len(plan.Holders), plan.Threshold)
	if err != nil {
		return nil, err
	}
	defer wipeAll(points)
	d := &SubShares{plan: plan.clone(), dealing: Dealing{Dealer: dealer}}
	for i, holder := range plan.Holders {
		sub := &SubShare{dealer: dealer, holder: holder.Node, data: secret.New(subShareSize)}
		d.subShares = append(d.subShares, sub)
		sub.data.With(func(q []byte) {
			points[i].With(func(p []byte) { copy(q, p) })
			rand.Read(q[Size+1:])
			d.dealing.X = append(d.dealing.X, q[Size])
			d.dealing.Commitments = append(d.dealing.Commitments, computeCommitment(plan, dealer, holder.Node, q))
		})
	}
	if err := d.dealing.Validate(plan); err != nil {
		d.Wipe()
		return nil, err
	}
	return d, nil
}

// shamirSplit returns n points of random polynomials of degree t-1 through s, each y (32) || x (1).
// Their x are distinct and not 0. shamir draws them from math/rand, which is good enough because
// they are public.
func shamirSplit(s *Secret, n, t int) ([]*Secret, error) {
	points := make([]*Secret, n)
	for i := range points {
		points[i] = secret.New(Size + 1)
	}
	var err error
	s.With(func(p []byte) {
		if t == 1 { // a polynomial of degree 0 has the same value everywhere: the secret
			for i := range points {
				points[i].With(func(q []byte) { q[copy(q, p)] = byte(i + 1) })
			}
			return
		}
		var raw [][]byte
		if raw, err = shamir.Split(p, n, t); err != nil {
			return
		}
		for i := range points {
			points[i].With(func(q []byte) { copy(q, raw[i]) })
			secret.Wipe(raw[i])
		}
	})
	if err != nil {
		wipeAll(points)
		return nil, fmt.Errorf("dkek: split: %w", err)
	}
	return points, nil
}

func wipeAll(secrets []*Secret) {
	for _, s := range secrets {
		s.Wipe()
	}
}

func (p *Plan) clone() Plan {
	c := *p
	c.Holders = append([]Holder(nil), p.Holders...)
	c.Dealers = append([]Holder(nil), p.Dealers...)
	if p.Former != nil {
		c.Former = new(*p.Former)
	}
	return c
}

// computeCommitment binds a sub-share to its place. It hides y: the salt's 128 random bits are as secret
// as y, so nobody can check a guess of y against it.
func computeCommitment(plan *Plan, dealer, holder NodeID, sub []byte) Hash {
	b := make([]byte, 0, len(commitmentDomain)+16+8+8+16+16+subShareSize)
	b = append(b, commitmentDomain...)
	b = append(b, plan.Cluster[:]...)
	b = binary.BigEndian.AppendUint64(b, plan.Epoch)
	b = binary.BigEndian.AppendUint64(b, plan.Attempt)
	b = append(b, dealer[:]...)
	b = append(b, holder[:]...)
	b = append(b, sub[Size])
	b = append(b, sub[:Size]...)
	b = append(b, sub[Size+1:]...)
	hash := sha256.Sum256(b)
	secret.Wipe(b)
	return hash
}

// verifySubShare says what is wrong with a sub-share of the i-th holder, or "".
func verifySubShare(plan *Plan, dealing *Dealing, i int, sub []byte) Reason {
	switch {
	case len(sub) != subShareSize:
		return BadLength
	case sub[Size] == 0:
		return ZeroX
	case sub[Size] != dealing.X[i] || computeCommitment(plan, dealing.Dealer, plan.Holders[i].Node, sub) != dealing.Commitments[i]:
		return Forged
	}
	return ""
}

// Dealing returns the public half, which is recorded in the sharing.
func (d *SubShares) Dealing() Dealing {
	return Dealing{
		Dealer:      d.dealing.Dealer,
		X:           append([]byte(nil), d.dealing.X...),
		Commitments: append([]Hash(nil), d.dealing.Commitments...),
	}
}

// SealFor seals the holder's sub-share to the key that the holder made for this attempt. info is
// the whole transcript of the ceremony.
func (d *SubShares) SealFor(holder NodeID, to PublicKey, info []byte) (SealedShare, error) {
	i := d.plan.HolderIndex(holder)
	if i < 0 {
		return SealedShare{}, &ShareError{Op: "seal sub-share", Holder: holder, Reason: NotParticipant}
	}
	return newSealedHeader(KindSubShare, &d.plan, d.dealing.Dealer, holder).seal(to, d.plan.Hash(), info, d.subShares[i].data)
}

// Wipe forgets every sub-share.
func (d *SubShares) Wipe() {
	for _, sub := range d.subShares {
		sub.Wipe()
	}
}

// OpenSubShare opens what a dealer sealed to this holder, and checks it against the dealer's
// commitment. info must be the same as in the dealer's call of SealFor.
func OpenSubShare(key *RecipientKey, sealed SealedShare, info []byte, plan *Plan, dealing *Dealing, holder NodeID) (*SubShare, error) {
	const op = "open sub-share"
	if err := plan.Validate(); err != nil {
		return nil, err
	}
	if err := dealing.Validate(plan); err != nil {
		return nil, err
	}
	i := plan.HolderIndex(holder)
	if i < 0 {
		return nil, &ShareError{Op: op, Holder: holder, Reason: NotParticipant}
	}
	data, err := sealed.open(op, newSealedHeader(KindSubShare, plan, dealing.Dealer, holder), key, plan.Hash(), info)
	if err != nil {
		return nil, err
	}
	var reason Reason
	data.With(func(p []byte) { reason = verifySubShare(plan, dealing, i, p) })
	if reason != "" {
		data.Wipe()
		return nil, &ShareError{Op: op, Holder: holder, Dealer: dealing.Dealer, Reason: reason}
	}
	return &SubShare{dealer: dealing.Dealer, holder: holder, data: data}, nil
}

// Dealer returns the node that dealt this sub-share.
func (s *SubShare) Dealer() NodeID { return s.dealer }

// Wipe forgets the sub-share.
func (s *SubShare) Wipe() { s.data.Wipe() }
