package fsm

import (
	"bufio"
	"crypto"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// A backup file is a [Snapshot] of the replicated state, signed by the member that wrote it. It
// consists of:
//
//   - the magic string backupMagic;
//   - the length of the signed statement, as 4 big-endian bytes;
//   - a [BackupStatement] and its signature, as the CBOR encoding of a [Signed];
//   - the snapshot, whose size and hash are in the statement.
//
// An unsigned backup has the same layout, but its own format number, no signer and an empty signature. It is
// extracted from a snapshot that the host program of embedded nodes has saved (see [WriteUnsignedBackup]).
const (
	backupMagic  = "KCBACKUP"
	backupFormat = 1
)

// A BackupStatement is the header of a backup file. The member that writes the file signs it under
// [DomainBackup], a label that distinguishes this signature from those for other purposes. Through
// Hash, the signature also covers the snapshot.
type BackupStatement struct {
	Format      int            `cbor:"1,keyasint"` // version of the file format
	Cluster     dkek.ClusterID `cbor:"2,keyasint"`
	Incarnation uint64         `cbor:"3,keyasint"`
	Index       uint64         `cbor:"4,keyasint"` // index of the last log entry that the snapshot includes
	Time        int64          `cbor:"5,keyasint"` // time of writing by the member's clock, in Unix milliseconds
	Node        dkek.NodeID    `cbor:"6,keyasint"` // member that wrote and signed the file
	Size        uint64         `cbor:"7,keyasint"` // size of the snapshot in bytes
	Hash        dkek.Hash      `cbor:"8,keyasint"` // SHA-256 of the snapshot
}

// ErrBackup indicates that a file is not a backup, or is corrupt.
var ErrBackup = errors.New("the file is damaged or is not a backup")

// WriteBackup writes the state to w as a backup file. The file contains keys only in wrapped form.
//
// node must be a member in v, and signer must be its current node key, or the file will fail
// verification. now is the current time in Unix milliseconds.
func (v *View) WriteBackup(w io.Writer, node dkek.NodeID, signer crypto.Signer, now int64) error {
	cluster, ok := v.Cluster()
	if !ok {
		return errors.New("fsm: backup: the cluster has not been set up yet")
	}

	// The signature precedes the snapshot in the file, so the snapshot is encoded twice: here to
	// compute its hash, and below to write it.
	hash := sha256.New()
	size, err := v.Snapshot().WriteTo(hash)
	if err != nil {
		return fmt.Errorf("fsm: backup: %w", err)
	}
	signed, err := SignStatement(signer, DomainBackup, &BackupStatement{
		Format:      backupFormat,
		Cluster:     cluster.ID,
		Incarnation: cluster.Incarnation,
		Index:       v.Index(),
		Time:        now,
		Node:        node,
		Size:        uint64(size),
		Hash:        dkek.Hash(hash.Sum(nil)),
	})
	if err != nil {
		return err
	}
	if err := writeBackupHeader(w, signed); err != nil {
		return fmt.Errorf("fsm: backup: %w", err)
	}
	if _, err := v.Snapshot().WriteTo(w); err != nil {
		return fmt.Errorf("fsm: backup: %w", err)
	}
	return nil
}

// writeBackupHeader writes a backup file up to the start of its snapshot.
func writeBackupHeader(w io.Writer, signed Signed) error {
	encoded, err := marshalCanonical(&signed)
	if err != nil {
		return err
	}
	prefix := binary.BigEndian.AppendUint32([]byte(backupMagic), uint32(len(encoded)))
	_, err = w.Write(append(prefix, encoded...))
	return err
}

// A Backup is the verified content of a backup file.
type Backup struct {
	BackupStatement

	// Sets is the history of the cluster's operator sets, oldest first. Each set after the first was
	// approved by its predecessor. The last one is the current set in the backup's state.
	Sets []OperatorSet

	// Machine holds the backup's state.
	Machine *Machine
}

// ReadBackup reads and verifies an entire backup file. It verifies that the file was signed by a
// member of the state that it contains, and that each operator set was approved by its predecessor.
//
// This shows only that the file is consistent in itself. An attacker who forges a whole file can
// also forge its members and its first operators. To authenticate the operators, call [Backup.HasSet]
// with a trusted operator set, such as the one that a node has pinned. That does not authenticate the
// rest of the state, because a forger can copy the genuine history of operator sets.
//
// The error wraps [ErrBackup], [ErrUnsignedBackup], or [ErrUnknownKind] if the file requires a newer build.
func ReadBackup(r io.Reader) (*Backup, error) {
	b, err := readBackup(r, false /* allowUnsigned */, nil /* skip */)
	if err != nil {
		return nil, fmt.Errorf("fsm: read backup: %w", err)
	}
	return b, nil
}

// A BackupSummary is the verified content of a backup file without its keys. It cannot be restored.
type BackupSummary struct {
	BackupStatement
	Sets []OperatorSet // see [Backup.Sets]

	// State is a part of the backup's state. It omits the keys with their versions and related rows, the
	// stored results of requests, and most audit records. Its digest and row counts are nevertheless those
	// of the complete state.
	//
	// [View.Census] still counts the omitted versions. It groups them only by what a version's own row
	// records, such as its state and DKEK. It cannot group them by key type or by device.
	State *View

	// Versions is the number of key versions in each state of their life cycle, such as [Enabled].
	Versions map[VersionState]int

	auditHashes []dkek.Hash // of the audit records in the backup
}

// DivergesFrom reports whether the audit log of s proves that its state did not develop from that of earlier, a backup
// of the same cluster. It returns false if s no longer has the audit records from that part of the history.
func (s *BackupSummary) DivergesFrom(earlier *BackupSummary) bool {
	ownSeq, _ := s.State.AuditHead()
	seq, hash := earlier.State.AuditHead()
	isEvicted := seq+uint64(len(s.auditHashes)) <= ownSeq
	return !isEvicted && !slices.Contains(s.auditHashes, hash)
}

// VerifyBackup is like [ReadBackup], but returns only a summary. It does not hold the keys and their
// versions in memory.
func VerifyBackup(r io.Reader) (*BackupSummary, error) {
	return ScanBackup(r, func(*Key) {}, func(*Version) {})
}

// ScanBackup is like [VerifyBackup], but also calls onKey for each key and onVersion for each key
// version. The callbacks may retain their arguments. They run before the file has been verified, so
// the caller must discard what they received if ScanBackup returns an error.
func ScanBackup(r io.Reader, onKey func(*Key), onVersion func(*Version)) (*BackupSummary, error) {
	return scanBackup(r, false /* allowUnsigned */, onKey, onVersion)
}

// scanBackup implements [ScanBackup] and, if allowUnsigned is set, [ScanBackupOrUnsigned].
func scanBackup(r io.Reader, allowUnsigned bool, onKey func(*Key), onVersion func(*Version)) (*BackupSummary, error) {
	countByState := map[VersionState]int{}
	countByClass := map[VersionClass]int{} // for the Census of BackupSummary.State
	var auditHashes []dkek.Hash
	b, err := readBackup(r, allowUnsigned, func(current row) (skip bool) {
		// readBackup reuses the memory of current for the next row, so the callbacks receive copies.
		switch current := current.(type) {
		case *Version:
			countByState[current.State]++
			countByClass[baseVersionClass(current)]++
			onVersion(current.cloneUnpacked())
		case *Key:
			onKey(new(*current))
		case *AuditRecord:
			auditHashes = append(auditHashes, current.Hash)
		}
		return isOmittedFromSummary(current)
	})
	if err != nil {
		return nil, fmt.Errorf("fsm: read backup: %w", err)
	}
	b.Machine.State().versionCounts.byClass = countByClass // readBackup did not count the skipped versions
	return &BackupSummary{
		BackupStatement: b.BackupStatement,
		Sets:            b.Sets,
		State:           b.Machine.State(),
		Versions:        countByState,
		auditHashes:     auditHashes,
	}, nil
}

// isOmittedFromSummary reports whether r is left out of [BackupSummary.State].
func isOmittedFromSummary(r row) bool {
	switch r := r.(type) {
	case *Key, *Version, *Coverage, *Tombstone, *Certificate, *IssuerChain, *Schedule, *Attestation, *requestRow:
		return true
	case *CA, caRow:
		return true
	case *AuditRecord:
		// Below command version 13, View.RemovedClients derives its result from these audit records.
		return r.Action != "client remove"
	}
	return false
}

// HasSet is like [Backup.HasSet].
func (s *BackupSummary) HasSet(trusted OperatorSet) bool {
	return (&Backup{Sets: s.Sets}).HasSet(trusted)
}

// PeekBackup reads the statement at the start of a backup file without verifying it. The error
// wraps [ErrBackup].
func PeekBackup(r io.Reader) (statement BackupStatement, err error) {
	signed, err := readBackupHeader(r)
	if err != nil {
		return statement, fmt.Errorf("fsm: read backup: %w", err)
	}
	if err := signed.DecodeUnverified(&statement); err != nil {
		return statement, fmt.Errorf("fsm: read backup: %w: %w", ErrBackup, err)
	}
	return statement, nil
}

// readBackup reads and verifies a backup file. If skip is not nil, it is called for each row, and
// the rows for which it returns true are verified but not loaded (see [readSnapshot]).
func readBackup(file io.Reader, allowUnsigned bool, skip func(row) bool) (*Backup, error) {
	r := bufio.NewReaderSize(file, 64<<10)
	signed, err := readBackupHeader(r)
	if err != nil {
		return nil, err
	}

	// The signer's public key is in the snapshot, so the statement can only be verified at the end.
	b := &Backup{Machine: New()}
	if err := signed.DecodeUnverified(&b.BackupStatement); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrBackup, err)
	}
	if b.Unsigned() && !allowUnsigned {
		return nil, ErrUnsignedBackup
	}
	if b.Format != backupFormat && !b.Unsigned() {
		return nil, fmt.Errorf("%w (backup format %d)", ErrUnknownKind, b.Format)
	}

	const maxSize = 1 << 62 // keeps a forged size from overflowing an int64
	snapshot := &io.LimitedReader{R: r, N: int64(min(b.Size, maxSize))}
	hash := sha256.New()
	view, err := readSnapshot(io.TeeReader(snapshot, hash), skip)
	switch {
	case errors.Is(err, ErrUnknownKind):
		return nil, err
	case err != nil:
		return nil, fmt.Errorf("%w: %w", ErrBackup, err)
	case snapshot.N != 0 || dkek.Hash(hash.Sum(nil)) != b.Hash:
		return nil, fmt.Errorf("%w: its contents do not match the size or hash in its header", ErrBackup)
	}
	if _, err := r.ReadByte(); err != io.EOF {
		return nil, fmt.Errorf("%w: unexpected data after the end of the backup", ErrBackup)
	}

	b.Machine.view.Store(view.undoBackupDowngrade()) // WriteBackup may have lowered the command version
	if err := b.verifyStatement(signed); err != nil {
		return b, err
	}
	if err := b.loadOperatorSets(); err != nil {
		return b, err
	}
	// No member vouches for the approval rules in an unsigned backup, so verify their own approvals.
	if b.Unsigned() {
		return b, b.verifyRules()
	}
	return b, nil
}

// readBackupHeader reads a backup file up to the start of its snapshot. It returns the signed
// [BackupStatement] without verifying it.
func readBackupHeader(r io.Reader) (*Signed, error) {
	prefix := make([]byte, len(backupMagic)+4) // the magic string and the statement's length
	if _, err := io.ReadFull(r, prefix); err != nil || string(prefix[:len(backupMagic)]) != backupMagic {
		return nil, fmt.Errorf("%w: the backup header is missing", ErrBackup)
	}
	size := binary.BigEndian.Uint32(prefix[len(backupMagic):])
	if size > maxSnapshotHeaderBytes {
		return nil, fmt.Errorf("%w: the header is too large (%d bytes)", ErrBackup, size)
	}

	encoded := make([]byte, size)
	if _, err := io.ReadFull(r, encoded); err != nil {
		return nil, fmt.Errorf("%w: %v", ErrBackup, err)
	}
	var signed Signed
	if err := unmarshalCanonical(encoded, &signed); err != nil {
		return nil, fmt.Errorf("%w: invalid header: %v", ErrBackup, err)
	}
	return &signed, nil
}

// verifyStatement checks that the backup's statement matches its state and, unless the backup is
// unsigned, was signed by a member.
func (b *Backup) verifyStatement(signed *Signed) error {
	view := b.Machine.State()
	cluster, ok := view.Cluster()
	sameIncarnation := ok && cluster.ID == b.Cluster && cluster.Incarnation == b.Incarnation
	if !sameIncarnation || view.Index() != b.Index {
		return fmt.Errorf("%w: the header does not match the cluster state in the file", ErrBackup)
	}
	if b.Unsigned() {
		if b.Node != (dkek.NodeID{}) || len(signed.Signature) > 0 {
			return fmt.Errorf("%w: it is marked as unsigned, but has a signer or a signature", ErrBackup)
		}
		return nil
	}
	member, ok := view.Member(b.Node)
	if !ok {
		return fmt.Errorf("%w: its signer, node %v, is not a member of the backed-up cluster", ErrBackup, b.Node)
	}
	if err := verifyMessage(member.Public, DomainBackup, signed.Statement, signed.Signature); err != nil {
		return fmt.Errorf("%w: %w", ErrBackup, err)
	}
	return nil
}

// loadOperatorSets verifies the history of operator sets in the backup's state, and stores it in b.Sets.
func (b *Backup) loadOperatorSets() error {
	view := b.Machine.State()
	cluster, _ := view.Cluster() // verifyStatement has checked that there is a cluster

	// The first operator set was created with the cluster, so it has no approvals to verify. Each later set
	// is taken from the change request that the previous operators signed, which VerifyOperatorChange checks.
	// The copy in record.Set is not used for those sets, because the operators' signatures do not cover it.
	for record := range view.OperatorChanges(0 /* from the first */) {
		set := record.Set
		if len(b.Sets) > 0 {
			approved, err := VerifyOperatorChange(b.Sets[len(b.Sets)-1], record)
			if err != nil {
				return fmt.Errorf("%w: operator set %d: %w", ErrBackup, record.Number, err)
			}
			set = approved
		}
		b.Sets = append(b.Sets, set)
	}
	startsAtFirstSet := len(b.Sets) > 0 && b.Sets[0].Number == 1 && b.Sets[0].Cluster == b.Cluster
	if !startsAtFirstSet || b.Sets[len(b.Sets)-1].Digest() != cluster.Operators.Digest() {
		return fmt.Errorf("%w: its history of operator changes does not lead to its current operators", ErrBackup)
	}
	return nil
}

// HasSet reports whether the backup's history of operator sets includes trusted, a set that the
// caller has obtained independently. If so, the backup's current operators either are that set or
// derive from it through approved changes.
func (b *Backup) HasSet(trusted OperatorSet) bool {
	for _, set := range b.Sets {
		if set.Number == trusted.Number {
			return set.Digest() == trusted.Digest()
		}
	}
	return false
}

// Releases 0.4.0 to 0.8.0 labelled a backup of command version 10 as version 6 if its state used nothing that
// versions 7 to 10 introduced. No flag marks such a file. It is recognised by its members, which all support a version
// above 10: a cluster with such members never stayed at version 6.
//
// These two versions are part of that file format, and do not depend on [MinLiveVersion].
const (
	relabelledBackupLabel   = 6
	relabelledBackupVersion = 10
)

// undoBackupDowngrade restores the true command version of a state that was read from a relabelled backup, and
// returns any other state unchanged.
//
// A backup may also have been made just after the last member was upgraded, while the cluster really
// was at version 6. Its version is raised to 10 too, as the cluster's leader was about to do.
func (v *View) undoBackupDowngrade() *View {
	if v.CommandVersion() != relabelledBackupLabel || v.CommonVersion() <= relabelledBackupVersion {
		return v
	}
	return v.withCommandVersion(relabelledBackupVersion)
}
