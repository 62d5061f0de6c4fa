package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// A holder sends its share to a recipient outside the Raft log. Before sending the share,
// the holder commits a [Release], which this file checks against the approved ceremony request.
//
// A ceremony's source is the existing sharing whose shares it uses. A create, the ceremony that deals
// the first sharing, has no source. An escrow deals shares to people, who receive them as files.

// A ReleasePurpose identifies what a holder sends in a [Release], and why.
type ReleasePurpose string

// The purposes. In a new sharing or an escrow, each dealer splits a secret into sub-shares, one for each
// holder or person. A partial is a holder's contribution to the DKEK, computed from its share.
const (
	ReleaseDeal   ReleasePurpose = "deal"   // a dealer's sub-share, for a holder of the new sharing
	ReleaseGather ReleasePurpose = "gather" // a share, for a recipient that combines shares into the DKEK
	ReleaseFormer ReleasePurpose = "former" // a share of the former DKEK, for rewrapping the keys after a rekey
	ReleaseExport ReleasePurpose = "export" // a partial, for a password-protected file on the holder's own host
	ReleaseEscrow ReleasePurpose = "escrow" // a dealer's sub-shares for people, for the node that writes their files
)

// A ReleaseRecord records a committed [Release] in the row of its ceremony. It shows that the holder
// was allowed to send a share, not that the share arrived.
type ReleaseRecord struct {
	Holder    dkek.NodeID    `cbor:"1,keyasint"`
	Recipient dkek.NodeID    `cbor:"2,keyasint"`
	Purpose   ReleasePurpose `cbor:"3,keyasint"`
	Key       dkek.Hash      `cbor:"4,keyasint"` // the KeyHash of the Release
	Index     uint64         `cbor:"5,keyasint"` // log index of the Release
	Time      int64          `cbor:"6,keyasint"` // log time of the Release, in Unix milliseconds
}

// Release is the command that a holder commits before it sends a share to a recipient, so that the
// release is on record. The holder must propose the command itself, and the ceremony must be open,
// approved and unexpired when the command is applied.
//
// The result's Number is the log index of the release. A repeated Release is checked again. If it
// passes, it changes nothing and returns the index of the first.
type Release struct {
	Ceremony  CeremonyID     `cbor:"1,keyasint"`
	Holder    dkek.NodeID    `cbor:"2,keyasint"`
	Recipient dkek.NodeID    `cbor:"3,keyasint"`
	Purpose   ReleasePurpose `cbor:"4,keyasint"`

	// KeyHash identifies the key to which the share is encrypted. The recipient announces that key in a
	// [RecipientStatement], which is part of the approved ceremony request. KeyHash is zero for
	// ReleaseExport and ReleaseEscrow.
	KeyHash dkek.Hash `cbor:"5,keyasint"`
}

// Kind returns [KindRelease].
func (*Release) Kind() Kind { return KindRelease }

func (cmd *Release) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(cmd.Holder); err != nil {
		return Value{}, err
	}
	c, err := t.requireLiveCeremony(cmd.Ceremony) // open, approved and not expired
	if err != nil {
		return Value{}, err
	}
	if err := t.checkRelease(cmd, c); err != nil {
		return Value{}, err
	}

	// Recognise a repeated Release. Its KeyHash is necessarily the same as the first time, because
	// checkRelease accepts only one for each recipient.
	for _, existing := range c.Releases {
		if existing.Holder == cmd.Holder && existing.Recipient == cmd.Recipient && existing.Purpose == cmd.Purpose {
			return Value{Number: existing.Index}, nil
		}
	}

	updated := *c
	updated.Releases = append(slices.Clone(c.Releases), ReleaseRecord{
		Holder:    cmd.Holder,
		Recipient: cmd.Recipient,
		Purpose:   cmd.Purpose,
		Key:       cmd.KeyHash,
		Index:     t.logIndex,
		Time:      t.now,
	})
	t.putRow(&updated)
	t.auditCeremony("share release", c, string(cmd.Purpose)+" "+cmd.Holder.String()+" to "+cmd.Recipient.String(),
		newAttrs("holder", t.formatNode(cmd.Holder)).with("recipient", t.formatNode(cmd.Recipient)))
	return Value{Number: t.logIndex}, nil
}

// checkRelease checks that the approved request of c covers the holder, the recipient and the
// purpose of a release, and that the shares concerned may still be released.
func (t *txn) checkRelease(release *Release, c *Ceremony) *Error {
	req, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}

	// An export and an escrow write files, so their requests list no recipients.
	if release.Purpose == ReleaseExport {
		return t.checkExportRelease(release, c, req)
	}
	if release.Purpose == ReleaseEscrow {
		return t.checkEscrowRelease(release, c, req)
	}

	if err := t.checkReleaseRecipient(release, c, req); err != nil {
		return err
	}

	// This is the new sharing of a create or a reshare, and otherwise the source of the ceremony's shares.
	sharing, err := t.subjectSharing(c)
	if err != nil {
		return err
	}
	switch release.Purpose {
	case ReleaseDeal:
		if req.Plan == nil || req.Plan.DealerIndex(release.Holder) < 0 {
			return refuse(NotAllowed, "node %v is not approved to distribute shares in ceremony %v",
				release.Holder, c.ID)
		}
		if !t.isDealingSourceCurrent(req.Source) {
			return refuse(Conflict, "the ceremony was opened for a set of DKEK shares that is no longer current")
		}
	case ReleaseGather:
		if !sharing.hasHolder(release.Holder) {
			return refuse(NotAllowed,
				"node %v holds no share in DKEK share set %d.%d",
				release.Holder, sharing.Plan.Epoch, sharing.Plan.Attempt)
		}
		if !t.canReleaseShares(sharing) {
			return refuse(WrongState, "cannot release a share: DKEK share set %d.%d is %s",
				sharing.Plan.Epoch, sharing.Plan.Attempt, sharing.Status)
		}
	default:
		// Before command version rekeySince, ReleaseFormer is an unknown purpose like any other.
		if release.Purpose == ReleaseFormer && t.clusterVersion() >= rekeySince {
			return t.checkFormerShareRelease(release, c)
		}
		return refuse(BadRequest, "invalid share release: unknown purpose %.40q", release.Purpose)
	}
	return nil
}

// checkReleaseRecipient checks that req, the request of c, contains a signed statement by the recipient
// of a release, and that the statement announces the encryption key of the release. The recipient must
// still be a member, and must not have rotated its node key since it signed.
func (t *txn) checkReleaseRecipient(release *Release, c *Ceremony, req *CeremonyRequest) *Error {
	recipients, err := req.verifyRecipients()
	if err != nil {
		return err
	}
	// RecipientStatement.Node and Member.Holder are both a node's identity: its ID (in the field Node)
	// and the fingerprint of its node key.
	i := slices.IndexFunc(recipients, func(r *RecipientStatement) bool { return r.Node.Node == release.Recipient })
	if i < 0 || recipients[i].KeyHash() != release.KeyHash {
		return refuse(NotAllowed, "node %v is not approved to receive shares with this encryption key in ceremony %v",
			release.Recipient, c.ID)
	}
	approvedIdentity := recipients[i].Node
	if m, ok := t.Member(release.Recipient); !ok || m.Holder() != approvedIdentity {
		return refuse(NotAllowed, "cannot release a share: recipient %v has left the cluster or changed its node key",
			release.Recipient)
	}
	return nil
}

// isDealingSourceCurrent reports whether the source of a create or a reshare still matches the state.
// The source of a reshare must be the current sharing. A create has a zero source, and requires that
// no sharing is current.
func (t *txn) isDealingSourceCurrent(source SharingRef) bool {
	current, ok := t.ProvenSharing()
	if source == (SharingRef{}) {
		return !ok
	}
	return ok && current.Ref() == source
}
