package fsm

import "iter"

// AES-GCM uses random nonces of 96 bits, and a repeated nonce exposes plaintexts and allows forgeries. NIST SP 800-38D
// therefore limits a key to 2^32 encryptions. The nodes report their encryptions with [KeyEncrypted], so the count in
// [Version.Encryptions] outlasts any one node.

// EncryptionCountsSince is the first command version that has [KeyEncrypted].
const EncryptionCountsSince = 15

// The thresholds of [Version.Encryptions].
const (
	WarnAtEncryptions   = 1 << 30 // the version is among [View.HeavilyUsedVersions]
	RotateAtEncryptions = 1 << 31 // see [View.NeedsRotationByCount]
	MaxEncryptions      = 1 << 32 // nodes refuse to encrypt with the version, but still decrypt
)

// KeyEncrypted is the command with which a node adds to the count of a version's encryptions. It has no audit record.
// Since command version 15.
type KeyEncrypted struct {
	Version VersionRef `cbor:"1,keyasint"`
	Count   uint64     `cbor:"2,keyasint"` // the number of encryptions to add
}

// Kind implements [Body].
func (*KeyEncrypted) Kind() Kind { return KindKeyEncrypted }

func (b *KeyEncrypted) apply(t *txn) (Value, *Error) {
	if err := t.requireMember(); err != nil {
		return Value{}, err
	}
	version, ok := t.Version(b.Version.Key, b.Version.N)
	if !ok {
		return Value{}, refuse(NotFound, "version %d of key %v does not exist", b.Version.N, b.Version.Key)
	}
	if len(version.Material.Public) > 0 {
		return Value{}, refuse(BadRequest, "malformed request: only the encryptions of symmetric keys are counted")
	}

	updated := *version
	updated.Encryptions += min(b.Count, MaxEncryptions-version.Encryptions)
	updated.EncryptedAt = t.now
	t.putRow(&updated)
	return Value{}, nil
}

// HeavilyUsedVersions returns an iterator over the enabled versions that have reached [WarnAtEncryptions].
func (v *View) HeavilyUsedVersions() iter.Seq[*Version] {
	return scanIndex[*Version](v, TableVersions, indexHeavilyUsed, "")
}

// NeedsRotationByCount reports whether the nodes may rotate key on their own, because its newest version is enabled and
// has reached [RotateAtEncryptions]. That excludes a key with an approval rule, whose approvers decide on rotations.
func (v *View) NeedsRotationByCount(key *Key) bool {
	newest, ok := v.Version(key.ID, key.Newest)
	if !ok || newest.State != Enabled {
		return false
	}
	return newest.Encryptions >= RotateAtEncryptions && !v.Rule(key.Name).RequiresApproval()
}
