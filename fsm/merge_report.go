package fsm

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// MergeOptions are the operators' decisions about a [Merge], and the evidence that is not a state. The order of
// the lists does not matter.
type MergeOptions struct {
	// Reinstate names the clients, members, keys and versions ("db@2") that are exempt from the restrictions of the
	// evidence. ReinstateAll exempts all of them except the members. See [MergeEffect.Reinstatable].
	Reinstate    []string
	ReinstateAll bool

	// DisableNewVersions disables the versions that the base does not have, because a thief may know them.
	DisableNewVersions bool

	// ExcludeKeys names the keys to which the evidence must add no version. Its restrictions still apply to them.
	ExcludeKeys []string

	// Changes and Rules are signed records from a source without a state, such as a node's pins. Merge verifies
	// them. Of a rule, it reads only Open and Approvals.
	Changes SignedChanges
	Rules   []RuleRecord

	// RemovedClients, ClientRows and Devices are from the nodes' unsigned records of later states. They can only take
	// access away. Each row is encoded by [Client.Encode]. Invalid rows and devices are ignored.
	RemovedClients []dkek.Fingerprint
	ClientRows     [][]byte
	Devices        []FormerDevice

	// DKEKs identifies the DKEKs whose shares the restored cluster will have. It is needed if the restore continues
	// with a later sharing. The default is the base's current DKEK, and its former one unless that is retired.
	DKEKs []dkek.KCV

	// EscrowDKEK, if not zero, overrides DKEKs and becomes the only DKEK on which keys depend. It must be the base's
	// current or former DKEK. A version without a blob under it is lost, even if it is in the base.
	EscrowDKEK dkek.KCV

	// EscrowWasReplaced reports that a rekey has replaced EscrowDKEK, which none of the states may show.
	EscrowWasReplaced bool
}

// A MergeReport lists how the result of a [Merge] differs from the base, and what could not be merged.
type MergeReport struct {
	Effects []MergeEffect // sorted by kind and subject
}

// Losses returns the effects that are losses, which the operators must accept.
func (r *MergeReport) Losses() []MergeEffect {
	return slices.DeleteFunc(slices.Clone(r.Effects), func(e MergeEffect) bool { return !e.Kind.IsLoss() })
}

// A MergeEffect is one entry of a [MergeReport].
type MergeEffect struct {
	Kind    MergeEffectKind
	Name    string // identifies the subject; see the kinds
	Version uint64 // the number of a key's version, or 0 if the subject is not a version
	Detail  string // an explanation for people, which may be empty

	// Source is the [View.Digest] of a state that caused the effect. For a loss, that state has the version's blob.
	// It is zero if the options caused the effect.
	Source dkek.Hash

	// Reinstatable reports whether [MergeOptions.Reinstate] can prevent the effect, and Reinstated whether it did.
	Reinstatable, Reinstated bool
}

// Subject returns the name of the effect's subject, followed by "@" and the number if it is a version.
func (e MergeEffect) Subject() string { return versionName(e.Name, e.Version) }

// compareEffects orders effects by kind and subject. Two states can have different material under one version
// number, so losses also differ by their source.
func compareEffects(a, b MergeEffect) int {
	order := cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Version, b.Version))
	if order == 0 && a.Kind.IsLoss() {
		return slices.Compare(a.Source[:], b.Source[:])
	}
	return order
}

// A MergeEffectKind is the kind of a [MergeEffect].
type MergeEffectKind string

// The kinds of effects. Each group's comment specifies the [MergeEffect.Name].
const (
	// The number of an operator set.
	MergeOperatorsChanged MergeEffectKind = "operators changed" // a signed change of the operators or the policy
	MergeOperatorsForked  MergeEffectKind = "operators forked"  // another change with that number was ignored

	// A member's name.
	MergeMemberRemoved MergeEffectKind = "member removed"
	MergeMemberRotated MergeEffectKind = "member key rotated"

	// A device's serial number, which is empty for the unlisted devices.
	MergeDeviceListed MergeEffectKind = "device listed" // it may have a DKEK, and no member has it
	MergeDeviceLost   MergeEffectKind = "device lost"

	// A ceremony's ID.
	MergeFilesRecorded MergeEffectKind = "files recorded" // an escrow or an export of the DKEK

	// A client's name.
	MergeClientRemoved  MergeEffectKind = "client removed"
	MergeClientNarrowed MergeEffectKind = "client narrowed"
	MergeClientOmitted  MergeEffectKind = "client omitted" // only the evidence has it, so it was not added

	// A key's name.
	MergeRuleChanged   MergeEffectKind = "rule changed"
	MergeKeyRestricted MergeEffectKind = "key restricted" // to fewer clients or operations
	MergeKeyDisabled   MergeEffectKind = "key disabled"   // its rules fork, or no caller would remain

	// A key's name, a space, and a serial number.
	MergeCertificateRevoked MergeEffectKind = "certificate revoked"

	// A key's name, with a version.
	MergeVersionAdded       MergeEffectKind = "version added"
	MergeVersionRevived     MergeEffectKind = "version revived"   // deleted in one state, and now disabled
	MergeVersionDisabled    MergeEffectKind = "version disabled"  // it would otherwise be enabled
	MergeVersionDestroyed   MergeEffectKind = "version destroyed" // only the record of its destruction was added
	MergeVersionWeak        MergeEffectKind = "version weak"
	MergeVersionHeavilyUsed MergeEffectKind = "version heavily used" // see [WarnAtEncryptions]
	MergeVersionExcluded    MergeEffectKind = "version excluded"     // see [MergeOptions.ExcludeKeys]
	MergeVersionDuplicate   MergeEffectKind = "version duplicate"    // its material exists under the name in Detail
	MergeVersionConflicts   MergeEffectKind = "version conflicts"    // a loss: its name or number is taken
	MergeVersionUnreadable  MergeEffectKind = "version unreadable"   // a loss: its DKEK is unavailable

	// A DKEK's check value.
	MergeRekeyDue MergeEffectKind = "rekey due" // the cluster continues with a DKEK that had been replaced
)

// IsLoss reports whether an effect of this kind means that the result is missing a version's key material.
func (k MergeEffectKind) IsLoss() bool {
	return k == MergeVersionConflicts || k == MergeVersionUnreadable
}
