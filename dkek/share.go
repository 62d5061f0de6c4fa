package dkek

import (
	"github.com/keycustodian/keycustodian/internal/secret"
)

// Share is a holder's share: one sub-share per dealer, in locked memory, with
// every commitment checked. Its methods may be called concurrently.
type Share struct {
	redacted
	holder      NodeID
	sharingHash Hash
	data        *Secret // subShareSize bytes per dealer, in the order of Plan.Dealers
}

// NewShare joins the holder's sub-shares, one from every dealer, in any order, and checks each.
// It copies them: the caller wipes subs.
func NewShare(sharing *Sharing, holder NodeID, subs []*SubShare) (*Share, error) {
	const op = "new bundle"
	if err := sharing.Validate(); err != nil {
		return nil, err
	}
	fail := func(dealer NodeID, reason Reason) (*Share, error) {
		return nil, &ShareError{Op: op, Holder: holder, Dealer: dealer, Reason: reason}
	}
	data := secret.New(len(sharing.Dealings) * subShareSize)
	seen := make(map[NodeID]bool)
	for _, sub := range subs {
		place := sharing.Plan.DealerIndex(sub.dealer)
		reason := Reason("")
		switch {
		case place < 0:
			reason = NotParticipant
		case seen[sub.dealer]:
			reason = Duplicate
		case sub.holder != holder:
			reason = WrongHolder
		case sub.data.Len() != subShareSize:
			reason = Wiped
		}
		if reason != "" {
			data.Wipe()
			return fail(sub.dealer, reason)
		}
		seen[sub.dealer] = true
		data.With(func(q []byte) {
			sub.data.With(func(p []byte) { copy(q[place*subShareSize:], p) })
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

// newVerifiedShare takes ownership of data, and wipes it unless the bundle is good.
func newVerifiedShare(op string, sharing *Sharing, holder NodeID, data *Secret) (*Share, error) {
	b := &Share{holder: holder, sharingHash: sharing.Hash(), data: data}
	if data.Len() != len(sharing.Dealings)*subShareSize {
		data.Wipe()
		return nil, &ShareError{Op: op, Holder: holder, Reason: BadLength}
	}
	if err := b.verifyCommitments(op, sharing); err != nil {
		data.Wipe()
		return nil, err
	}
	return b, nil
}

// Verify compares every sub-share with its commitment, and names the dealer of the first one that
// differs.
func (b *Share) Verify(sharing *Sharing) error {
	if err := sharing.Validate(); err != nil {
		return err
	}
	return b.verifyCommitments("check share", sharing)
}

func (b *Share) verifyCommitments(op string, sharing *Sharing) error {
	fail := func(dealer NodeID, reason Reason) error {
		return &ShareError{Op: op, Holder: b.holder, Dealer: dealer, Reason: reason}
	}
	i := sharing.Plan.HolderIndex(b.holder)
	if i < 0 {
		return fail(NodeID{}, NotParticipant)
	}
	if b.sharingHash != sharing.Hash() {
		return fail(NodeID{}, WrongSharing)
	}
	var err error
	b.data.With(func(p []byte) {
		if len(p) != len(sharing.Dealings)*subShareSize {
			err = fail(NodeID{}, Wiped)
			return
		}
		for d := range sharing.Dealings {
			sub := p[d*subShareSize : (d+1)*subShareSize]
			if reason := verifySubShare(&sharing.Plan, &sharing.Dealings[d], i, sub); reason != "" {
				err = fail(sharing.Dealings[d].Dealer, reason)
				return
			}
		}
	})
	return err
}

// Holder returns the node whose share this is.
func (b *Share) Holder() NodeID { return b.holder }

// SharingHash returns the hash of the sharing that this share belongs to.
func (b *Share) SharingHash() Hash { return b.sharingHash }

// Wipe forgets the share in memory.
func (b *Share) Wipe() { b.data.Wipe() }

// SealRelease seals the whole share, unscaled, to a recipient. It is the only way in which a share
// leaves its holder. info is the whole transcript of the ceremony. Before the call, the caller
// must make sure that the ceremony is approved and recorded.
func (b *Share) SealRelease(sharing *Sharing, to PublicKey, info []byte) (SealedShare, error) {
	if err := b.Verify(sharing); err != nil {
		return SealedShare{}, err
	}
	return newSealedHeader(KindRelease, &sharing.Plan, NodeID{}, b.holder).seal(to, b.sharingHash, info, b.data)
}

// OpenRelease opens a holder's release and checks every sub-share in it. The error names the
// holder, and the dealer whose sub-share does not match its commitment.
func OpenRelease(key *RecipientKey, sealed SealedShare, info []byte, sharing *Sharing, holder NodeID) (*Share, error) {
	const op = "open release"
	if err := sharing.Validate(); err != nil {
		return nil, err
	}
	if sharing.Plan.HolderIndex(holder) < 0 {
		return nil, &ShareError{Op: op, Holder: holder, Reason: NotParticipant}
	}
	data, err := sealed.open(op, newSealedHeader(KindRelease, &sharing.Plan, NodeID{}, holder), key, sharing.Hash(), info)
	if err != nil {
		return nil, err
	}
	return newVerifiedShare(op, sharing, holder, data)
}
