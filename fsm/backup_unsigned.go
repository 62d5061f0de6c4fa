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

// A backup file consists of a [BackupStatement], normally signed by a member, and a [Snapshot] of the
// replicated state. The host program of embedded nodes also saves that state in snapshots of its own.
// If only such a snapshot survives, operators can convert it to a backup and restore the cluster from
// that. No member takes part in the conversion, so the backup is unsigned.

// unsignedBackupFormat is the [BackupStatement.Format] of an unsigned backup. Releases up to 0.5.0 reject
// this format, as does every reader except [ScanBackupOrUnsigned].
const unsignedBackupFormat = 2

// ErrUnsignedBackup indicates that an unsigned backup was passed where a signed one is required.
var ErrUnsignedBackup = errors.New("the backup is unsigned, because it was extracted from a host program's snapshot")

// Unsigned reports whether the backup was extracted from a host program's snapshot, so that no member signed it.
func (s BackupStatement) Unsigned() bool { return s.Format == unsignedBackupFormat }

// WriteUnsignedBackup writes an encoded [Snapshot] to w as an unsigned backup, and verifies the backup as
// it is written. The snapshot is read several times, so each call of open must return a new reader of it.
// After an error, the caller must discard the output.
//
// The output depends only on the snapshot, so operators who convert their own copies draft the same restore plan.
func WriteUnsignedBackup(w io.Writer, open func() io.Reader) (*BackupSummary, error) {
	snapshot, err := ReadSnapshotHeader(open())
	if err != nil {
		return nil, err
	}
	if snapshot.Cluster == (dkek.ClusterID{}) {
		return nil, errors.New("the snapshot was taken before the cluster was set up: use a later snapshot")
	}

	// Build the header of the backup, which contains the size and hash of the snapshot.
	hash := sha256.New()
	size, err := io.Copy(hash, open())
	if err != nil {
		return nil, err
	}
	statement, err := marshalCanonical(&BackupStatement{
		Format:      unsignedBackupFormat,
		Cluster:     snapshot.Cluster,
		Incarnation: snapshot.Incarnation,
		Index:       snapshot.Index,
		Time:        snapshot.Time,
		Size:        uint64(size),
		Hash:        dkek.Hash(hash.Sum(nil)),
	})
	if err != nil {
		return nil, err
	}
	var header bytes.Buffer
	if err := writeBackupHeader(&header, Signed{Statement: statement, Signature: []byte{}}); err != nil {
		return nil, err
	}

	// Verify the backup, and copy to w everything that the verification reads. The verification would
	// report a failed write as a corrupt file. A bufio.Writer returns the write error again from Flush,
	// so that error can take precedence.
	out := bufio.NewWriter(w)
	file := io.TeeReader(io.MultiReader(&header, open()), out)
	summary, verifyErr := ScanBackupOrUnsigned(file, func(*Key) {}, func(*Version) {})
	writeErr := out.Flush()
	return summary, cmp.Or(writeErr, verifyErr)
}

// ScanBackupOrUnsigned is like [ScanBackup], but also accepts an unsigned backup. In such a file, it verifies the
// approvals of each operator set and of each rule. That shows only that the file is consistent: anybody can forge one.
func ScanBackupOrUnsigned(r io.Reader, onKey func(*Key), onVersion func(*Version)) (*BackupSummary, error) {
	return scanBackup(r, true /* allowUnsigned */, onKey, onVersion)
}

// ReadBackupOrUnsigned is like [ReadBackup], but also accepts an unsigned backup. See [ScanBackupOrUnsigned].
func ReadBackupOrUnsigned(r io.Reader) (*Backup, error) {
	b, err := readBackup(r, true /* allowUnsigned */, nil /* skip */)
	if err != nil {
		return nil, fmt.Errorf("fsm: read backup: %w", err)
	}
	return b, nil
}

// verifyRules checks that each approval rule in the backup is exactly the rule that its approvers signed.
// The rules of a key form a chain: each was approved under the key's previous rule and under one of
// b.Sets, the history of operator sets.
//
// The check does not rule out forgery, even if the caller trusts one of b.Sets. An operator set contains no
// hash of its predecessor, so a forger can invent the earlier sets and approve rules under those.
func (b *Backup) verifyRules() error {
	latest, err := b.Machine.State().InheritedRules(b.Cluster) // the last verified rule, by key name
	if err != nil {
		return fmt.Errorf("%w: %w", ErrBackup, err)
	}
	var scratch bytes.Buffer
	// The scan yields the rules of each key from oldest to newest.
	for record := range scanRows[*RuleRecord](b.Machine.State(), TableRules, byPrimaryKey, fromFirstRow) {
		if record.IsInherited() {
			continue
		}
		approved, ok := b.deriveApprovedRule(record, latest[record.Name])
		if !ok || hashRow(approved, &scratch) != hashRow(record, &scratch) {
			return fmt.Errorf("%w: approval rule %d of key %.128q was not approved",
				ErrBackup, record.Number, record.Name)
		}
		latest[record.Name] = approved
	}
	return nil
}

// deriveApprovedRule returns the rule that results from the ceremony request in record.Open, and whether
// that request is valid and approved. previous is the key's preceding rule, or nil if there is none.
func (b *Backup) deriveApprovedRule(record, previous *RuleRecord) (*RuleRecord, bool) {
	request, err := ParseCeremonyRequest(record.Open)
	if err != nil {
		return nil, false
	}
	setNumber := request.Govern.Number // the operator set under which the ceremony was opened, counted from 1
	if setNumber < 1 || setNumber > uint64(len(b.Sets)) {
		return nil, false
	}
	approved, err := VerifyRuleChange(b.Sets[setNumber-1], previous, record.Open, record.Approvals)
	return approved, err == nil
}
