package dkek

import (
	"crypto/sha256"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// ComputePartial scales the bundle for one quorum. For every dealer it multiplies y by the Lagrange
// coefficient at 0, and it XORs these products. The XOR of the partials of the whole quorum is the
// DKEK; a device computes that itself. quorum has exactly t distinct holders in any order, the
// bundle's holder included. The caller wipes the result.
func ComputePartial(sharing *Sharing, quorum []NodeID, bundle *Share) (*Secret, error) {
	const op = "partial"
	if err := bundle.Verify(sharing); err != nil {
		return nil, err
	}
	if err := validateQuorum(op, &sharing.Plan, quorum); err != nil {
		return nil, err
	}
	own := -1
	for i, id := range quorum {
		if id == bundle.holder {
			own = i
		}
	}
	if own < 0 {
		return nil, &ShareError{Op: op, Holder: bundle.holder, Reason: NotParticipant, Detail: "not in this quorum"}
	}
	partial, wiped := secret.New(Size), false
	x := make([]byte, len(quorum))
	bundle.data.With(func(p []byte) {
		if wiped = len(p) == 0; wiped { // it was wiped after Check
			return
		}
		for d := range sharing.Dealings {
			for i, id := range quorum {
				x[i] = sharing.Dealings[d].X[sharing.Plan.HolderIndex(id)]
			}
			y := p[d*subShareSize : d*subShareSize+Size]
			partial.With(func(sum []byte) { addScaled(sum, y, lagrangeCoefficient(x, own)) })
		}
	})
	if wiped {
		partial.Wipe()
		return nil, &ShareError{Op: op, Holder: bundle.holder, Reason: Wiped}
	}
	return partial, nil
}

func validateQuorum(op string, plan *Plan, quorum []NodeID) error {
	seen := make(map[NodeID]bool)
	for _, id := range quorum {
		if plan.HolderIndex(id) < 0 {
			return &ShareError{Op: op, Holder: id, Reason: NotParticipant}
		}
		if seen[id] {
			return &ShareError{Op: op, Holder: id, Reason: Duplicate}
		}
		seen[id] = true
	}
	if len(quorum) < plan.Threshold {
		return tooFewSharesError(op, len(quorum), plan.Threshold)
	}
	if len(quorum) > plan.Threshold {
		return &ShareError{Op: op, Reason: BadLength, Detail: fmt.Sprintf("a quorum of %d where the threshold is %d", len(quorum), plan.Threshold)}
	}
	return nil
}

func tooFewSharesError(op string, have, want int) error {
	return &ShareError{Op: op, Reason: TooFewShares, Detail: fmt.Sprintf("%d of %d", have, want)}
}

// CombinePartials XORs the t partials of one quorum, for devices that cannot do that. The result is the
// whole DKEK in this process's memory: use it, wipe it, and report that it was there. want is the
// DKEK's check value, or zero only if it is not known yet. A DKEK of zeros is refused as
// [AllZero].
func CombinePartials(plan *Plan, partials []*Secret, want KCV) (*Secret, error) {
	const op = "combine"
	if len(partials) < plan.Threshold {
		return nil, tooFewSharesError(op, len(partials), plan.Threshold)
	}
	if len(partials) > plan.Threshold {
		return nil, &ShareError{Op: op, Reason: BadLength, Detail: fmt.Sprintf("%d partials where the threshold is %d", len(partials), plan.Threshold)}
	}
	sum := secret.New(Size)
	for _, partial := range partials {
		if partial.Len() != Size {
			sum.Wipe()
			return nil, &ShareError{Op: op, Reason: BadLength}
		}
		sum.With(func(q []byte) {
			partial.With(func(p []byte) { addScaled(q, p, 1) })
		})
	}
	if want != (KCV{}) && KCVOf(sum) != want {
		sum.Wipe()
		return nil, &ShareError{Op: op, Reason: WrongKCV}
	}
	if KCVOf(sum).OfZeros() {
		sum.Wipe()
		return nil, &ShareError{Op: op, Reason: AllZero}
	}
	return sum, nil
}

// KCVOf returns a DKEK's check value: the first 8 bytes of its SHA-256.
func KCVOf(s *Secret) KCV {
	var kcv KCV
	s.With(func(p []byte) {
		hash := sha256.Sum256(p)
		copy(kcv[:], hash[:])
	})
	return kcv
}

// ProofQuorums returns the n-t+1 quorums that prove a sharing: the first t-1 holders, with each of
// the others in turn. So every holder is in one of them. If all of them give the same check value,
// every possible quorum does: t-1 points and the value at 0 fix the polynomial that the other
// points lie on. This holds against one dishonest dealer, but not against several that collude: see DESIGN.md.
func ProofQuorums(plan *Plan) [][]NodeID {
	var quorums [][]NodeID
	for last := plan.Threshold - 1; last < len(plan.Holders); last++ {
		var quorum []NodeID
		for _, holder := range plan.Holders[:plan.Threshold-1] {
			quorum = append(quorum, holder.Node)
		}
		quorums = append(quorums, append(quorum, plan.Holders[last].Node))
	}
	return quorums
}
