package fsm

import (
	"iter"
	"slices"
)

// AES-GCM uses random nonces of 96 bits, and a repeated nonce exposes plaintexts and allows forgeries. NIST SP 800-38D
// therefore limits a key to 2^32 encryptions. The nodes report their encryptions with [KeyEncrypted], so the count
// outlasts any one node. It has a table of its own, so that not every report makes the backups out of date (see
// [View.BackupDigest]).

// EncryptionCountsSince is the first command version that has [KeyEncrypted].
const EncryptionCountsSince = 15

// The thresholds of [EncryptionCount.Count].
const (
	WarnAtEncryptions   = 1 << 30 // the count is among [View.HighEncryptionCounts]
	RotateAtEncryptions = 1 << 31 // see [View.NeedsRotationByCount]
	MaxEncryptions      = 1 << 32 // nodes refuse to encrypt with the version, but still decrypt
)

// EncryptionCount is the row that estimates how many messages an AES version has encrypted. It exists from the first
// report until the version is destroyed. Since command version 15.
type EncryptionCount struct {
	Key       KeyID  `cbor:"1,keyasint"`
	N         uint64 `cbor:"2,keyasint"`
	Count     uint64 `cbor:"3,keyasint"` // at most [MaxEncryptions]
	CountedAt int64  `cbor:"4,keyasint"` // log time of the last report, in Unix milliseconds

	// HeldUntil is the log time before which the count causes no rotation. See [postRecoveryRotationDelay].
	HeldUntil int64 `cbor:"5,keyasint,omitempty"`
}

func (*EncryptionCount) table() Table         { return TableEncryptions }
func (c *EncryptionCount) primaryKey() string { return versionRowKey(c.Key, c.N) }

// EncryptionCount returns the row of a version, whose Count is 0 if no node has reported any encryptions.
func (v *View) EncryptionCount(ref VersionRef) EncryptionCount {
	if row, ok := getRow[*EncryptionCount](v, TableEncryptions, versionRowKey(ref.Key, ref.N)); ok {
		return *row
	}
	return EncryptionCount{Key: ref.Key, N: ref.N}
}

// HighEncryptionCounts returns an iterator over the counts that have reached [WarnAtEncryptions].
func (v *View) HighEncryptionCounts() iter.Seq[*EncryptionCount] {
	return scanIndex[*EncryptionCount](v, TableEncryptions, indexHighEncryptionCounts, "")
}

// NeedsRotationByCount reports whether the nodes may rotate key on their own at the log time now, because its newest
// version is enabled and has reached [RotateAtEncryptions]. That excludes a key with an approval rule, whose approvers
// decide on rotations.
func (v *View) NeedsRotationByCount(key *Key, now int64) bool {
	count := v.EncryptionCount(VersionRef{Key: key.ID, N: key.Newest})
	if count.Count < RotateAtEncryptions || now < count.HeldUntil {
		return false
	}
	return v.newestVersionState(key) == Enabled && !v.Rule(key.Name).RequiresApproval()
}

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
	if !ok || !version.State.Live() {
		return Value{}, refuse(NotFound, "version %d of key %v does not exist", b.Version.N, b.Version.Key)
	}
	if len(version.Material.Public) > 0 {
		return Value{}, refuse(BadRequest, "malformed request: only the encryptions of symmetric keys are counted")
	}

	count := t.EncryptionCount(b.Version)
	count.Count += min(b.Count, MaxEncryptions-count.Count)
	count.CountedAt = t.now
	t.putRow(&count)
	return Value{}, nil
}

// holdRotationsByCount prevents rotations by [View.NeedsRotationByCount] before the log time until.
func (t *txn) holdRotationsByCount(until int64) {
	for _, count := range slices.Collect(scanRows[*EncryptionCount](&t.View, TableEncryptions, byPrimaryKey, "")) {
		held := *count
		held.HeldUntil = until
		t.putRow(&held)
	}
}
