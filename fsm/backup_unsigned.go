package fsm

import (
	"bufio"
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"

	"github.com/keycustodian/keycustodian/dkek"
)

// unsignedBackupFormat marks a backup that was extracted from a host's snapshot, and has neither a signer nor a
// signature. Releases up to 0.5.0 reject this format, as does every reader except [ScanBackupOrUnsigned].
const unsignedBackupFormat = 2

// ErrUnsignedBackup indicates that an unsigned backup was passed where a signed one is required.
var ErrUnsignedBackup = errors.New("the backup is unsigned, because it was extracted from a host's snapshot")

// Unsigned reports whether the backup was extracted from a host's snapshot, so that no member vouches for it.
func (s BackupStatement) Unsigned() bool { return s.Format == unsignedBackupFormat }

// WriteUnsignedBackup writes an encoded [Snapshot] to w as an unsigned backup, and verifies it meanwhile. Each call of
// open must return a new reader of the snapshot. After an error, the caller must discard the output.
//
// The output depends only on the snapshot, so operators who convert their own copies draft the same rebuild plan.
func WriteUnsignedBackup(w io.Writer, open func() io.Reader) (*BackupSummary, error) {
	state, err := ReadSnapshotHeader(open())
	if err != nil {
		return nil, err
	} else if state.Cluster == (dkek.ClusterID{}) {
		return nil, errors.New("the snapshot was taken before the cluster was set up")
	}
	hash := sha256.New()
	size, err := io.Copy(hash, open())
	if err != nil {
		return nil, err
	}
	statement, err := marshalCanonical(&BackupStatement{
		Format: unsignedBackupFormat, Cluster: state.Cluster, Incarnation: state.Incarnation, Index: state.Index,
		Time: state.Time, Size: uint64(size), Hash: dkek.Hash(hash.Sum(nil)),
	})
	if err != nil {
		return nil, err
	}
	var header bytes.Buffer
	if err := writeBackupHeader(&header, Signed{Statement: statement, Signature: []byte{}}); err != nil {
		return nil, err
	}
	out := bufio.NewWriter(w) // it retains a write error, which the verification would report as corruption
	file := io.TeeReader(io.MultiReader(&header, open()), out)
	b, err := ScanBackupOrUnsigned(file, func(*Key) {}, func(*Version) {})
	writeErr := out.Flush()
	return b, cmp.Or(writeErr, err)
}

// ScanBackupOrUnsigned is like [ScanBackup], but also accepts an unsigned backup. In such a file, it verifies the
// approvals of each operator set and of each rule. That shows only that the file is consistent: anybody can forge one.
func ScanBackupOrUnsigned(r io.Reader, onKey func(*Key), onVersion func(*Version)) (*BackupSummary, error) {
	return scanBackup(r, true /* allowUnsigned */, onKey, onVersion)
}

// verifyRules checks that each rule is exactly the one that was approved, under one of b.Sets and the key's previous
// rule. A set does not commit to its predecessor, so a forger can still invent the sets before the one that the reader
// trusts, and approve rules under those.
func (b *Backup) verifyRules() error {
	latest := map[string]*RuleRecord{}
	var scratch bytes.Buffer
	for record := range scanRows[*RuleRecord](b.Machine.State(), TableRules, byPrimaryKey, "") {
		var approved *RuleRecord
		request, err := ParseCeremonyRequest(record.Open)
		if err == nil && request.Govern.Number >= 1 && request.Govern.Number <= uint64(len(b.Sets)) {
			set := b.Sets[request.Govern.Number-1]
			approved, _ = VerifyRuleChange(set, latest[record.Name], record.Open, record.Approvals)
		}
		if approved == nil || hashRow(approved, &scratch) != hashRow(record, &scratch) {
			return fmt.Errorf("%w: rule %d of key %.128q was not approved", ErrBackup, record.Number, record.Name)
		}
		latest[record.Name] = approved
	}
	return nil
}
