package dkek

import (
	"github.com/keycustodian/keycustodian/internal/secret"
)

// A Share is one holder's share of the DKEK. It consists of one [SubShare] from each dealer of a
// [Sharing], stored in locked memory. Every sub-share has been verified against its commitment, the
// hash that its dealer published in the sharing. [Sharing.Dealings] holds these commitments, in one
// entry per dealer.
//
// Its methods are safe for concurrent use. Call [Share.Wipe] when it is no longer needed.
type Share struct {
	redacted
	holder      NodeID
	sharingHash Hash
	data        *Secret // subShareSize bytes per dealer, in the order of Plan.Dealers
}

// noDealer is the dealer in an error or a header that concerns a whole share instead of one sub-share.
var noDealer NodeID

// NewShare assembles holder's share from its sub-shares and verifies each against its commitment.
// subShares must contain exactly one sub-share from each dealer, in any order. NewShare copies the
// sub-shares, so the caller must still wipe them.
func NewShare(sharing *Sharing, holder NodeID, subShares []*SubShare) (*Share, error) {
	const op = "new bundle"
	if err := sharing.Validate(); err != nil {
		return nil, err
	}
	fail := func(dealer NodeID, reason Reason) (*Share, error) {
		return nil, &ShareError{Op: op, Holder: holder, Dealer: dealer, Reason: reason}
	}

	data := secret.New(len(sharing.Dealings) * subShareSize)
	seen := make(map[NodeID]bool)
	for _, sub := range subShares {
		dealerIndex := sharing.Plan.DealerIndex(sub.dealer)
		reason := notRejected
		switch {
		case dealerIndex < 0:
			reason = NotParticipant
		case seen[sub.dealer]:
			reason = Duplicate
		case sub.holder != holder:
			reason = WrongHolder
		case sub.data.Len() != subShareSize: // a wiped secret is empty
			reason = Wiped
		}
		if reason != notRejected {
			data.Wipe()
			return fail(sub.dealer, reason)
		}
		seen[sub.dealer] = true
		data.With(func(dst []byte) {
			sub.data.With(func(src []byte) { copy(dst[dealerIndex*subShareSize:], src) })
		})
	}

	for _, dealer := range sharing.Plan.Dealers {
		if !seen[dealer.Node] {
			data.Wipe()
			return fail(dealer.Node, TooFewShares)
		}
	}
	return newVerifiedShare(op, sharing, holder, data)
}

// newVerifiedShare returns a Share that wraps data, the concatenated sub-shares of holder, if they
// match their commitments. It takes ownership of data, and wipes it on failure. op names the
// operation in errors.
func newVerifiedShare(op string, sharing *Sharing, holder NodeID, data *Secret) (*Share, error) {
	share := &Share{holder: holder, sharingHash: sharing.Hash(), data: data}
	if data.Len() != len(sharing.Dealings)*subShareSize {
		data.Wipe()
		return nil, &ShareError{Op: op, Holder: holder, Reason: BadLength}
	}
	if err := share.verifyCommitments(op, sharing); err != nil {
		data.Wipe()
		return nil, err
	}
	return share, nil
}

// Verify checks that the share belongs to sharing and that every sub-share matches its commitment.
// If one does not, the error names the dealer of the first such sub-share.
func (s *Share) Verify(sharing *Sharing) error {
	if err := sharing.Validate(); err != nil {
		return err
	}
	return s.verifyCommitments("check share", sharing)
}

// verifyCommitments implements [Share.Verify] for a sharing that has already been validated.
func (s *Share) verifyCommitments(op string, sharing *Sharing) error {
	fail := func(dealer NodeID, reason Reason) error {
		return &ShareError{Op: op, Holder: s.holder, Dealer: dealer, Reason: reason}
	}
	holderIndex := sharing.Plan.HolderIndex(s.holder)
	if holderIndex < 0 {
		return fail(noDealer, NotParticipant)
	}
	if s.sharingHash != sharing.Hash() {
		return fail(noDealer, WrongSharing)
	}

	var err error
	s.data.With(func(subShares []byte) {
		if len(subShares) != len(sharing.Dealings)*subShareSize {
			err = fail(noDealer, Wiped)
			return
		}
		for i := range sharing.Dealings {
			dealing := &sharing.Dealings[i]
			sub := subShares[i*subShareSize : (i+1)*subShareSize]
			if reason := verifySubShare(&sharing.Plan, dealing, holderIndex, sub); reason != notRejected {
				err = fail(dealing.Dealer, reason)
				return
			}
		}
	})
	return err
}

// Wipe erases the share from memory.
func (s *Share) Wipe() { s.data.Wipe() }

// SealRelease encrypts the share to recipient, so that its holder can release it to another node.
// transcript is an opaque byte string that identifies this release and its ceremony. It is bound into
// the encryption, so the recipient must pass the same bytes to [OpenRelease].
//
// The recipient ultimately needs the holder's partial, but a partial cannot be verified against the
// commitments. The release therefore contains the sub-shares themselves, and the recipient computes the
// partial (see [ComputePartial]).
//
// SealRelease does not check authorisation. The caller must first ensure that the ceremony is
// approved and that the release has been recorded.
func (s *Share) SealRelease(sharing *Sharing, recipient PublicKey, transcript []byte) (SealedShare, error) {
	if err := s.Verify(sharing); err != nil {
		return SealedShare{}, err
	}
	header := newSealedHeader(KindRelease, &sharing.Plan, noDealer, s.holder)
	return header.seal(recipient, s.sharingHash, transcript, s.data)
}

// OpenRelease decrypts a share that holder sealed with [Share.SealRelease], and verifies each of its
// sub-shares. If one does not match its commitment, the error names the holder and the dealer. The
// caller must wipe the result.
func OpenRelease(
	key *RecipientKey, sealed SealedShare, transcript []byte, sharing *Sharing, holder NodeID,
) (*Share, error) {
	const op = "open release"
	if err := sharing.Validate(); err != nil {
		return nil, err
	}
	if sharing.Plan.HolderIndex(holder) < 0 {
		return nil, &ShareError{Op: op, Holder: holder, Reason: NotParticipant}
	}
	wantHeader := newSealedHeader(KindRelease, &sharing.Plan, noDealer, holder)
	data, err := sealed.open(op, wantHeader, key, sharing.Hash(), transcript)
	if err != nil {
		return nil, err
	}
	return newVerifiedShare(op, sharing, holder, data)
}
