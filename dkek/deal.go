package dkek

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"fmt"

	"github.com/hashicorp/vault/shamir"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// A dealing [Plan] names the nodes that create a sharing (the dealers), the holders and the threshold.
//
// The DKEK is the XOR of one secret per dealer. Each dealer splits its secret with Shamir's scheme
// into one sub-share per holder, and sends each holder its sub-share in encrypted form. The dealer
// also publishes a [Dealing], which contains a salted hash of each sub-share, called its commitment.
// The commitment lets anyone who later receives the sub-share verify that it is unchanged.
//
// Secrets and sub-shares are stored in a [Secret], whose With method passes the bytes to a callback.

// The offsets of x and of the salt in an encoded sub-share, which starts with y. See [SubShare].
const (
	subShareXOffset    = Size
	subShareSaltOffset = Size + 1
)

// SubShares holds the sub-shares that one dealer has dealt, until they have been delivered. The
// caller must wipe it once every holder has acknowledged receipt, or the attempt has ended.
type SubShares struct {
	redacted
	plan      Plan
	dealing   Dealing
	subShares []*SubShare // in the order of plan.Holders
}

// A SubShare is the part of one dealer's secret that is dealt to one holder.
type SubShare struct {
	redacted
	dealer, holder NodeID

	// data is y (Size bytes) || x (1 byte) || salt (saltSize bytes). (x, y) is the holder's point in
	// Shamir's scheme, and salt is the random input to its commitment.
	data *Secret
}

// Deal splits a dealer's secret of [Size] bytes into one sub-share for each holder in the dealing
// plan. What the caller passes as dealerSecret depends on the plan:
//
//   - To generate a new DKEK, pass nil. Deal generates a random secret and wipes it after splitting.
//   - To reshare or escrow a DKEK, pass the dealer's partial of the previous sharing, as returned by
//     [ComputePartial].
//   - To import a DKEK that was created outside the cluster, people enter its share files at the
//     dealers. Pass the result of [CombineXORShares] for the files that were entered at this dealer.
//     The same applies to a reshare from such files.
//
// The caller must wipe dealerSecret and the result.
func Deal(plan *Plan, dealer NodeID, dealerSecret *Secret) (*SubShares, error) {
	const op = "deal"
	if err := plan.Validate(); err != nil {
		return nil, err
	}
	if plan.DealerIndex(dealer) < 0 {
		return nil, &ShareError{Op: op, Dealer: dealer, Reason: NotParticipant}
	}

	// The first sharing of a DKEK is not dealt from a previous one. Its origin is Imported if the DKEK comes
	// from share files, and Dealt if the holders generate it together. With a threshold of 1 its origin
	// is Single in both cases, so the caller may pass either a secret or nil.
	isFirstSharing := plan.Previous == Hash{}
	sharesExistingDKEK := !isFirstSharing || plan.Origin == Imported
	switch {
	case dealerSecret == nil && sharesExistingDKEK:
		return nil, fmt.Errorf("dkek: deal: dealerSecret must not be nil: " +
			"a reshare requires the dealer's partial, and an import requires the share that was entered")
	case dealerSecret != nil && isFirstSharing && plan.Origin == Dealt:
		// The origin Dealt promises that the dealers generated the DKEK, so no secret may come from outside.
		return nil, fmt.Errorf("dkek: deal: dealerSecret must be nil for origin %q, which generates a new secret",
			Dealt)
	case dealerSecret == nil:
		dealerSecret = secret.Random(Size)
		defer dealerSecret.Wipe()
	}
	if dealerSecret.Len() != Size {
		return nil, &ShareError{Op: op, Dealer: dealer, Reason: BadLength}
	}

	points, err := shamirSplit(dealerSecret, len(plan.Holders), plan.Threshold)
	if err != nil {
		return nil, err
	}
	defer wipeAll(points)

	// Add a random salt to each point, and record the public x coordinate and the commitment.
	dealt := &SubShares{plan: plan.clone(), dealing: Dealing{Dealer: dealer}}
	for i, holder := range plan.Holders {
		sub := &SubShare{dealer: dealer, holder: holder.Node, data: secret.New(subShareSize)}
		dealt.subShares = append(dealt.subShares, sub)
		sub.data.With(func(data []byte) {
			points[i].With(func(point []byte) { copy(data, point) })
			rand.Read(data[subShareSaltOffset:])
			commitment := computeCommitment(plan, dealer, holder.Node, data)
			dealt.dealing.X = append(dealt.dealing.X, data[subShareXOffset])
			dealt.dealing.Commitments = append(dealt.dealing.Commitments, commitment)
		})
	}
	if err := dealt.dealing.Validate(plan); err != nil {
		dealt.Wipe()
		return nil, err
	}
	return dealt, nil
}

// shamirSplit splits s into n points, any t of which determine s. Each point is encoded as
// y (Size bytes) || x (1 byte). The caller must wipe the points.
//
// The x coordinates are distinct and nonzero. Package shamir chooses them with math/rand, which is
// sufficient because they are public.
func shamirSplit(s *Secret, n, t int) ([]*Secret, error) {
	points := make([]*Secret, n)
	for i := range points {
		points[i] = secret.New(pointSize)
	}

	var err error
	s.With(func(p []byte) {
		if t == 1 {
			// shamir.Split rejects a threshold of 1. The polynomial is constant in that case, so
			// every y is the secret itself.
			for i := range points {
				points[i].With(func(point []byte) {
					yLen := copy(point, p)
					point[yLen] = byte(i + 1) // x
				})
			}
			return
		}
		var rawPoints [][]byte
		if rawPoints, err = shamir.Split(p, n, t); err != nil {
			return
		}
		for i := range points {
			points[i].With(func(point []byte) { copy(point, rawPoints[i]) })
			secret.Wipe(rawPoints[i])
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

// clone returns a deep copy of the plan.
func (p *Plan) clone() Plan {
	c := *p
	c.Holders = append([]Holder(nil), p.Holders...)
	c.Dealers = append([]Holder(nil), p.Dealers...)
	if p.Former != nil {
		c.Former = new(*p.Former)
	}
	return c
}

// computeCommitment returns the commitment to the encoded sub-share sub. The hash also covers the
// cluster, epoch, attempt, dealer and holder, so the sub-share is not valid in any other context.
//
// The commitment is public, but it hides y. The 128-bit salt is as secret as y, so nobody can test
// a guess of y against the hash.
func computeCommitment(plan *Plan, dealer, holder NodeID, sub []byte) Hash {
	// Allocate the full size, since growing the slice would leave an unwiped copy.
	const contextSize = len(ClusterID{}) + 8 + 8 + 2*len(NodeID{}) // cluster, epoch, attempt, dealer, holder
	b := make([]byte, 0, len(commitmentDomain)+contextSize+subShareSize)
	b = append(b, commitmentDomain...)
	b = append(b, plan.Cluster[:]...)
	b = binary.BigEndian.AppendUint64(b, plan.Epoch)
	b = binary.BigEndian.AppendUint64(b, plan.Attempt)
	b = append(b, dealer[:]...)
	b = append(b, holder[:]...)
	b = append(b, sub[subShareXOffset])
	b = append(b, sub[:Size]...) // y
	b = append(b, sub[subShareSaltOffset:]...)
	hash := sha256.Sum256(b)
	secret.Wipe(b)
	return hash
}

// verifySubShare verifies the encoded sub-share sub against what dealing records for
// plan.Holders[holderIndex]. It returns the reason for rejecting sub, or notRejected if sub is valid.
func verifySubShare(plan *Plan, dealing *Dealing, holderIndex int, sub []byte) Reason {
	if len(sub) != subShareSize {
		return BadLength
	}
	x := sub[subShareXOffset]
	if x == 0 {
		return ZeroX
	}
	holder := plan.Holders[holderIndex].Node
	if x != dealing.X[holderIndex] ||
		computeCommitment(plan, dealing.Dealer, holder, sub) != dealing.Commitments[holderIndex] {
		return Forged
	}
	return notRejected
}

// Dealing returns a copy of the dealer's public data, which becomes part of the [Sharing].
func (s *SubShares) Dealing() Dealing {
	return Dealing{
		Dealer:      s.dealing.Dealer,
		X:           append([]byte(nil), s.dealing.X...),
		Commitments: append([]Hash(nil), s.dealing.Commitments...),
	}
}

// SealFor encrypts holder's sub-share to holderKey, the key that the holder generated for this
// attempt. transcript is an opaque byte string that identifies this transfer and its ceremony. It is
// bound into the encryption, so the holder must pass the same bytes to [OpenSubShare].
func (s *SubShares) SealFor(holder NodeID, holderKey PublicKey, transcript []byte) (SealedShare, error) {
	i := s.plan.HolderIndex(holder)
	if i < 0 {
		return SealedShare{}, &ShareError{Op: "seal sub-share", Holder: holder, Reason: NotParticipant}
	}
	header := newSealedHeader(KindSubShare, &s.plan, s.dealing.Dealer, holder)
	return header.seal(holderKey, s.plan.Hash(), transcript, s.subShares[i].data)
}

// Wipe erases all the sub-shares from memory.
func (s *SubShares) Wipe() {
	for _, sub := range s.subShares {
		sub.Wipe()
	}
}

// OpenSubShare decrypts a sub-share that a dealer sealed for holder with [SubShares.SealFor], and
// verifies it against the commitment in dealing. The caller must wipe the result.
func OpenSubShare(
	key *RecipientKey, sealed SealedShare, transcript []byte, plan *Plan, dealing *Dealing, holder NodeID,
) (*SubShare, error) {
	const op = "open sub-share"
	if err := plan.Validate(); err != nil {
		return nil, err
	}
	if err := dealing.Validate(plan); err != nil {
		return nil, err
	}
	holderIndex := plan.HolderIndex(holder)
	if holderIndex < 0 {
		return nil, &ShareError{Op: op, Holder: holder, Reason: NotParticipant}
	}

	wantHeader := newSealedHeader(KindSubShare, plan, dealing.Dealer, holder)
	data, err := sealed.open(op, wantHeader, key, plan.Hash(), transcript)
	if err != nil {
		return nil, err
	}

	var reason Reason
	data.With(func(p []byte) { reason = verifySubShare(plan, dealing, holderIndex, p) })
	if reason != notRejected {
		data.Wipe()
		return nil, &ShareError{Op: op, Holder: holder, Dealer: dealing.Dealer, Reason: reason}
	}
	return &SubShare{dealer: dealing.Dealer, holder: holder, data: data}, nil
}

// Wipe erases the sub-share from memory.
func (s *SubShare) Wipe() { s.data.Wipe() }
