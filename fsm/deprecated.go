package fsm

import (
	"iter"

	"github.com/keycustodian/keycustodian/dkek"
)

// This file keeps the released names that have been replaced, so that existing programs compile.

// Open is a ceremony request.
//
// Deprecated: Use [CeremonyRequest].
type Open = CeremonyRequest

// GovernRecord is the record of an operator set.
//
// Deprecated: Use [OperatorSetRecord].
type GovernRecord = OperatorSetRecord

// GovernRef is a reference to an operator set.
//
// Deprecated: Use [OperatorSetRef].
type GovernRef = OperatorSetRef

// Act is the attribution of a change to its author.
//
// Deprecated: Use [Attribution].
type Act = Attribution

// ClientRights holds the permissions of a client.
//
// Deprecated: Use [ClientPermissions].
type ClientRights = ClientPermissions

// Later holds the signed changes that followed a backup.
//
// Deprecated: Use [SignedChanges].
type Later = SignedChanges

// CeremonyGovern is the kind of ceremony that changes the operators or the policy.
//
// Deprecated: Use [CeremonyOperatorChange].
const CeremonyGovern = CeremonyOperatorChange

// CeremonyChange is the kind of ceremony that grants a permit under dual control.
//
// Deprecated: Use [CeremonyPermit].
const CeremonyChange = CeremonyPermit

// The values of [Author.Role].
//
// Deprecated: Use [AuthorRoleOperator], [AuthorRoleClient] and [AuthorRoleMember].
const (
	AuthorOperator = AuthorRoleOperator
	AuthorClient   = AuthorRoleClient
	AuthorMember   = AuthorRoleMember
)

// Asker returns the fingerprint of the ceremony's requester.
//
// Deprecated: Use [CeremonyRequest.Requester].
func (r *CeremonyRequest) Asker(set OperatorSet) dkek.Fingerprint { return r.Requester(set) }

// Demands reports whether the rule requires approvals.
//
// Deprecated: Use [RuleRecord.RequiresApproval].
func (r *RuleRecord) Demands() bool { return r.RequiresApproval() }

// Ended reports whether the client has expired.
//
// Deprecated: Use [Client.Expired].
func (c *Client) Ended(now int64) bool { return c.Expired(now) }

// Follow returns a copy of the backup to which the signed changes have been applied.
//
// Deprecated: Use [Backup.WithSignedChanges].
func (b *Backup) Follow(changes *SignedChanges, by dkek.NodeID) (*Backup, *SignedChanges, error) {
	return b.WithSignedChanges(changes, by)
}

// Open verifies the signature and decodes the statement.
//
// Deprecated: Use [Signed.VerifyAndDecode].
func (s Signed) Open(domain Domain, public []byte, into any) error {
	return s.VerifyAndDecode(domain, public, into)
}

// Peek decodes the statement without verifying the signature.
//
// Deprecated: Use [Signed.DecodeUnverified].
func (s Signed) Peek(into any) error { return s.DecodeUnverified(into) }

// Proven returns the current sharing of the DKEK.
//
// Deprecated: Use [View.ProvenSharing].
func (v *View) Proven() (*SharingRow, bool) { return v.ProvenSharing() }

// Former returns the last sharing of the former DKEK, unless that DKEK has been retired.
//
// Deprecated: Use [View.FormerSharing].
func (v *View) Former() (*SharingRow, bool) { return v.FormerSharing() }

// Governs iterates over the changes of the operator set.
//
// Deprecated: Use [View.OperatorChanges].
func (v *View) Governs(from uint64) iter.Seq[*OperatorSetRecord] { return v.OperatorChanges(from) }

// NotRefilled returns the members whose devices still hold the former DKEK.
//
// Deprecated: Use [View.MembersWithFormerDKEK].
func (v *View) NotRefilled() []*Member { return v.MembersWithFormerDKEK() }

// Due iterates over the keys whose scheduled rotation is due.
//
// Deprecated: Use [View.DueRotations].
func (v *View) Due(now int64) iter.Seq2[*Key, *Schedule] { return v.DueRotations(now) }

// Covered returns the number of key versions in each node's device.
//
// Deprecated: Use [View.VersionsPerNode].
func (v *View) Covered() map[dkek.NodeID]int { return v.VersionsPerNode() }

// CeremoniesButUses iterates over the ceremonies, except those that approve key operations.
//
// Deprecated: Use [View.CeremoniesExceptKeyUses].
func (v *View) CeremoniesButUses() iter.Seq[*Ceremony] { return v.CeremoniesExceptKeyUses() }
