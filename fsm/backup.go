package fsm

import (
	"bufio"
	"crypto"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/keycustodian/keycustodian/dkek"
)

const (
	backupMagic  = "KCBACKUP"
	backupFormat = 1
)

// BackupStatement is what the node that made a backup file signs, domain
// [DomainBackup]: what the file is, and the hash of the snapshot that follows.
type BackupStatement struct {
	Format      int            `cbor:"1,keyasint"`
	Cluster     dkek.ClusterID `cbor:"2,keyasint"`
	Incarnation uint64         `cbor:"3,keyasint"`
	Index       uint64         `cbor:"4,keyasint"` // of the state in the log
	Time        int64          `cbor:"5,keyasint"` // by that node's clock, Unix milliseconds
	Node        dkek.NodeID    `cbor:"6,keyasint"` // which made the file, and signs
	Size        uint64         `cbor:"7,keyasint"` // bytes of the snapshot
	Hash        dkek.Hash      `cbor:"8,keyasint"` // SHA-256 of the snapshot
}

// ErrBackup means that a file is no backup, or is damaged.
var ErrBackup = errors.New("not a backup file, or a damaged one")

// WriteBackup writes a backup file of a state: magic, statement, signature, and the
// state's snapshot. The file holds no secret: its keys are wrapped. The state must
// name the node as a member, and signer must be the node's present key. The snapshot
// is encoded twice, since the signature comes before it.
func (v *View) WriteBackup(w io.Writer, node dkek.NodeID, signer crypto.Signer, now int64) error {
	cluster, ok := v.Cluster()
	if !ok {
		return errors.New("fsm: backup: there is no cluster yet")
	}
	v = v.downgradeForBackup()
	hash := sha256.New()
	size, err := v.Snapshot().WriteTo(hash)
	if err != nil {
		return fmt.Errorf("fsm: backup: %w", err)
	}
	signed, err := SignStatement(signer, DomainBackup, &BackupStatement{
		Format: backupFormat, Cluster: cluster.ID, Incarnation: cluster.Incarnation, Index: v.Index(), Time: now,
		Node: node, Size: uint64(size), Hash: dkek.Hash(hash.Sum(nil)),
	})
	if err != nil {
		return err
	}
	encoded, err := marshalCanonical(&signed)
	if err != nil {
		return fmt.Errorf("fsm: backup: %w", err)
	}
	head := binary.BigEndian.AppendUint32([]byte(backupMagic), uint32(len(encoded)))
	if _, err := w.Write(append(head, encoded...)); err != nil {
		return fmt.Errorf("fsm: backup: %w", err)
	}
	if _, err := v.Snapshot().WriteTo(w); err != nil {
		return fmt.Errorf("fsm: backup: %w", err)
	}
	return nil
}

// Backup is a backup file that was read whole and verified.
type Backup struct {
	BackupStatement
	// Sets is the chain of operator sets, each signed by the set before it. The last
	// one is in force in the state.
	Sets []OperatorSet
	// Machine holds the state.
	Machine *Machine
}

// ReadBackup reads a backup file to its end and verifies it: a member that its state names
// signed every byte, and each operator set follows from the one before it by signatures. An
// attacker who forges a whole file can also forge its member and its first operators: compare
// the set with a pinned one ([Backup.HasSet]). Errors wrap [ErrBackup] or [ErrUnknownKind].
func ReadBackup(r io.Reader) (*Backup, error) {
	b, err := readBackup(r, nil)
	if err != nil {
		return nil, fmt.Errorf("fsm: read backup: %w", err)
	}
	return b, nil
}

// BackupSummary is a backup file that was verified, without its keys. It cannot be restored.
type BackupSummary struct {
	BackupStatement
	Sets []OperatorSet // as in [Backup]
	// State has the backup's digest and counts of rows. It lacks the rows about keys, requests and audit records.
	// Its census knows only the states and the DKEKs of the versions.
	State    *View
	Versions map[VersionState]int
}

// VerifyBackup is [ReadBackup] for callers that do not restore. Its memory does not grow with the number of keys.
func VerifyBackup(r io.Reader) (*BackupSummary, error) {
	return ScanBackup(r, func(*Key) {}, func(*Version) {})
}

// ScanBackup is [VerifyBackup] that shows each key and each version to the caller. They are verified only if it returns no error.
func ScanBackup(r io.Reader, key func(*Key), version func(*Version)) (*BackupSummary, error) {
	versions, classes := map[VersionState]int{}, map[VersionClass]int{}
	b, err := readBackup(r, func(r row) bool {
		switch r := r.(type) {
		case *Version:
			versions[r.State]++
			classes[baseVersionClass(r)]++
			version(r.cloneUnpacked())
		case *Key:
			key(new(*r)) // r is overwritten by the next row
		case *Coverage, *Tombstone, *Certificate, *IssuerChain, *Schedule, *Attestation, *requestRow, *AuditRecord:
		default:
			return false
		}
		return true
	})
	if err != nil {
		return nil, fmt.Errorf("fsm: read backup: %w", err)
	}
	b.Machine.State().versionCounts.byClass = classes
	return &BackupSummary{b.BackupStatement, b.Sets, b.Machine.State(), versions}, nil
}

// HasSet is [Backup.HasSet].
func (s *BackupSummary) HasSet(known OperatorSet) bool { return (&Backup{Sets: s.Sets}).HasSet(known) }

// PeekBackup reads the statement at the beginning of a backup file, and verifies nothing. Errors wrap
// [ErrBackup].
func PeekBackup(r io.Reader) (s BackupStatement, err error) {
	signed, err := readBackupHeader(r)
	if err != nil {
		return s, fmt.Errorf("fsm: read backup: %w", err)
	}
	if err := signed.DecodeUnverified(&s); err != nil {
		return s, fmt.Errorf("fsm: read backup: %w: %w", ErrBackup, err)
	}
	return s, nil
}

// readBackup leaves out rows as readSnapshot does.
func readBackup(file io.Reader, skips func(row) bool) (*Backup, error) {
	r := bufio.NewReaderSize(file, 64<<10)
	signed, err := readBackupHeader(r)
	if err != nil {
		return nil, err
	}
	b := &Backup{Machine: New()}
	if err := signed.DecodeUnverified(&b.BackupStatement); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrBackup, err)
	}
	if b.Format != backupFormat {
		return nil, fmt.Errorf("%w (backup format %d)", ErrUnknownKind, b.Format)
	}
	hash, body := sha256.New(), &io.LimitedReader{R: r, N: int64(min(b.Size, 1<<62))}
	view, err := readSnapshot(io.TeeReader(body, hash), skips)
	switch {
	case errors.Is(err, ErrUnknownKind):
		return nil, err
	case err != nil:
		return nil, fmt.Errorf("%w: %w", ErrBackup, err)
	case body.N != 0 || dkek.Hash(hash.Sum(nil)) != b.Hash:
		return nil, fmt.Errorf("%w: its snapshot is not the one that was signed", ErrBackup)
	}
	if _, err := r.ReadByte(); err != io.EOF {
		return nil, fmt.Errorf("%w: it goes on after its end", ErrBackup)
	}
	b.Machine.view.Store(view.undoBackupDowngrade())
	return b, b.verify(signed)
}

func readBackupHeader(r io.Reader) (*Signed, error) {
	head := make([]byte, len(backupMagic)+4)
	if _, err := io.ReadFull(r, head); err != nil || string(head[:len(backupMagic)]) != backupMagic {
		return nil, fmt.Errorf("%w: it does not begin like a backup file", ErrBackup)
	}
	size := binary.BigEndian.Uint32(head[len(backupMagic):])
	if size > maxSnapshotHeaderBytes {
		return nil, fmt.Errorf("%w: a statement of %d bytes", ErrBackup, size)
	}
	encoded := make([]byte, size)
	if _, err := io.ReadFull(r, encoded); err != nil {
		return nil, fmt.Errorf("%w: %v", ErrBackup, err)
	}
	var signed Signed
	if err := unmarshalCanonical(encoded, &signed); err != nil {
		return nil, fmt.Errorf("%w: statement: %v", ErrBackup, err)
	}
	return &signed, nil
}

// verify compares the statement with the state, and checks the signatures.
func (b *Backup) verify(signed *Signed) error {
	view := b.Machine.State()
	cluster, ok := view.Cluster()
	if !ok || cluster.ID != b.Cluster || cluster.Incarnation != b.Incarnation || view.Index() != b.Index {
		return fmt.Errorf("%w: statement and state differ", ErrBackup)
	}
	member, ok := view.Member(b.Node)
	if !ok {
		return fmt.Errorf("%w: node %v, which signed it, is no member in it", ErrBackup, b.Node)
	}
	if err := verifyMessage(member.Public, DomainBackup, signed.Statement, signed.Signature); err != nil {
		return fmt.Errorf("%w: %w", ErrBackup, err)
	}
	for record := range view.OperatorChanges(0) {
		set := record.Set
		if len(b.Sets) > 0 {
			next, err := VerifyOperatorChange(b.Sets[len(b.Sets)-1], record)
			if err != nil {
				return fmt.Errorf("%w: operator set %d: %w", ErrBackup, record.Number, err)
			}
			set = next
		}
		b.Sets = append(b.Sets, set)
	}
	if len(b.Sets) == 0 || b.Sets[0].Number != 1 || b.Sets[0].Cluster != b.Cluster || b.Sets[len(b.Sets)-1].Digest() != cluster.Operators.Digest() {
		return fmt.Errorf("%w: the chain of operator sets does not lead to the one in force", ErrBackup)
	}
	return nil
}

// HasSet tells whether the chain contains an operator set that is known from elsewhere.
// If so, this is a backup of that set's cluster, unless those operators lied.
func (b *Backup) HasSet(known OperatorSet) bool {
	for _, set := range b.Sets {
		if set.Number == known.Number {
			return set.Digest() == known.Digest()
		}
	}
	return false
}
