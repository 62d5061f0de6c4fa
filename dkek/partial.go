package dkek

import (
	"crypto/sha256"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// A card can combine DKEK shares only by XOR, whereas Shamir shares are combined by Lagrange
// interpolation. Interpolation is a weighted sum, and addition in GF(2^8) is XOR. The node therefore
// applies the weights, which turns each share into a partial, and the device XORs the partials.
//
// The weights depend on which holders take part. In this file, a quorum is such a set of exactly t
// holders, where t is the sharing's threshold. It is unrelated to a Raft quorum.

// ComputePartial returns the partial of share for the given quorum. The XOR of the partials of all
// holders in the quorum is the DKEK.
//
// quorum must list exactly t distinct holders in any order, including the holder of share. The
// caller must wipe the result.
func ComputePartial(sharing *Sharing, quorum []NodeID, share *Share) (*Secret, error) {
	const op = "partial"
	if err := share.Verify(sharing); err != nil {
		return nil, err
	}
	if err := validateQuorum(op, &sharing.Plan, quorum); err != nil {
		return nil, err
	}
	ownIndex := slices.Index(quorum, share.holder)
	if ownIndex < 0 {
		return nil, &ShareError{Op: op, Holder: share.holder, Reason: NotParticipant, Detail: "not in this quorum"}
	}

	// A share consists of one point (x, y) from each dealer. Each dealer chose its own x coordinates,
	// so each y has its own weight. The partial is the sum of the weighted y values.
	//
	// The x coordinates are public, and the sharing lists them in one Dealing per dealer. The y values
	// are in share.data, which has one sub-share per dealer, each starting with y.
	partial := secret.New(Size)
	wiped := false
	xs := make([]byte, len(quorum)) // the x coordinates that dealer d assigned to the quorum's holders
	share.data.With(func(subShares []byte) {
		if len(subShares) == 0 {
			wiped = true // another goroutine wiped the share after Verify
			return
		}
		for d := range sharing.Dealings {
			for i, id := range quorum {
				xs[i] = sharing.Dealings[d].X[sharing.Plan.HolderIndex(id)]
			}
			y := subShares[d*subShareSize : d*subShareSize+Size]
			weight := lagrangeCoefficient(xs, ownIndex)
			partial.With(func(sum []byte) { addScaled(sum, y, weight) })
		}
	})
	if wiped {
		partial.Wipe()
		return nil, &ShareError{Op: op, Holder: share.holder, Reason: Wiped}
	}
	return partial, nil
}

// validateQuorum checks that quorum consists of exactly plan.Threshold distinct holders. op names the
// operation in errors.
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
		return &ShareError{
			Op:     op,
			Reason: BadLength,
			Detail: fmt.Sprintf("a quorum of %d where the threshold is %d", len(quorum), plan.Threshold),
		}
	}
	return nil
}

func tooFewSharesError(op string, have, want int) error {
	return &ShareError{Op: op, Reason: TooFewShares, Detail: fmt.Sprintf("%d of %d", have, want)}
}

// CombinePartials returns the DKEK, computed as the XOR of the t partials of one quorum. Use it only
// where no device can combine the partials. The result exposes the whole DKEK in the memory of this
// process, so the caller must wipe it after use and report the exposure.
//
// The result must have the check value wantKCV, or the error wraps [WrongKCV]. Pass zero only if the
// check value is not known yet. An all-zero DKEK is rejected as [AllZero].
func CombinePartials(plan *Plan, partials []*Secret, wantKCV KCV) (*Secret, error) {
	const op = "combine"
	if len(partials) < plan.Threshold {
		return nil, tooFewSharesError(op, len(partials), plan.Threshold)
	}
	if len(partials) > plan.Threshold {
		return nil, &ShareError{
			Op:     op,
			Reason: BadLength,
			Detail: fmt.Sprintf("%d partials where the threshold is %d", len(partials), plan.Threshold),
		}
	}

	sum := secret.New(Size)
	for _, partial := range partials {
		if partial.Len() != Size {
			sum.Wipe()
			return nil, &ShareError{Op: op, Reason: BadLength}
		}
		sum.With(func(dst []byte) {
			partial.With(func(src []byte) { xorInto(dst, src) })
		})
	}

	if wantKCV != (KCV{}) && KCVOf(sum) != wantKCV {
		sum.Wipe()
		return nil, &ShareError{Op: op, Reason: WrongKCV}
	}
	if KCVOf(sum).OfZeros() { // the check value of the all-zero key, which anyone can guess
		sum.Wipe()
		return nil, &ShareError{Op: op, Reason: AllZero}
	}
	return sum, nil
}

// KCVOf returns the check value of a DKEK, which is the first 8 bytes of its SHA-256 hash.
func KCVOf(key *Secret) KCV {
	var kcv KCV
	key.With(func(p []byte) {
		hash := sha256.Sum256(p)
		copy(kcv[:], hash[:])
	})
	return kcv
}

// ProofQuorums returns the quorums that must be tested to prove a sharing, that is, to show that any
// t of its n holders yield the same DKEK. There are n-t+1 of them. Each consists of the first t-1
// holders and one of the remaining holders.
//
// If these quorums all yield the same check value, then so does every other quorum. In Shamir's scheme
// the shares are points on a polynomial, whose value at 0 is the secret. That value and the t-1 common
// points determine the polynomial. Each tested quorum shows that one more holder's point lies on it, so
// together they show that all n points do.
//
// This argument holds against one dishonest dealer. Several dealers that collude can choose errors that
// cancel out in exactly the tested quorums. See "Proof quorums" in DESIGN.md.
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
