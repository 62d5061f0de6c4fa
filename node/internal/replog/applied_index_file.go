package replog

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// appliedIndexMagic begins a mark file; its last byte is the format.
const appliedIndexMagic = "KCMARK\x00\x01"

// appliedIndexFileSize is the length of a mark file: magic, incarnation, index, SHA-256.
const appliedIndexFileSize = len(appliedIndexMagic) + 8 + 8 + sha256.Size

// Position is a place in the history of a cluster. A higher incarnation comes
// after every index of a lower one.
type Position struct {
	Incarnation, Index uint64
}

// Before reports whether p comes earlier in the history than q.
func (p Position) Before(q Position) bool {
	return p.Incarnation < q.Incarnation || p.Incarnation == q.Incarnation && p.Index < q.Index
}

// AppliedIndexFile is the furthest position that this node has applied. It is kept apart from the log, in
// the file "mark"; messages and the manual call it the node's mark. If the log does not reach it, the
// log was lost or replaced by an older one. The node could then act a second time, or against what it
// already did. Safe for concurrent use.
type AppliedIndexFile struct {
	path string // "" keeps it in memory

	writeMu   sync.Mutex // held while writing, so that concurrent callers of Sync share a write
	persisted Position

	latestMu sync.Mutex
	latest   Position // applied; not yet on disk if it is after written
}

// createAppliedIndexFile writes the mark of a node that has applied nothing.
func createAppliedIndexFile(path string) (*AppliedIndexFile, error) {
	a := &AppliedIndexFile{path: path}
	return a, a.persist(Position{})
}

// readAppliedIndexFile reads the mark. A missing file is an error that wraps fs.ErrNotExist.
func readAppliedIndexFile(path string) (*AppliedIndexFile, error) {
	content, err := os.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("node: read mark: %w", err)
	}
	p, err := ParsePosition(content)
	if err != nil {
		return nil, fmt.Errorf("node: read mark %s: %w", path, err)
	}
	return &AppliedIndexFile{path: path, persisted: p, latest: p}, nil
}

// ParsePosition reads the content of a mark file.
func ParsePosition(content []byte) (Position, error) {
	if len(content) != appliedIndexFileSize || !bytes.HasPrefix(content, []byte(appliedIndexMagic)) {
		return Position{}, errors.New("not a mark file of this version, or damaged")
	}
	body, sum := content[:appliedIndexFileSize-sha256.Size], content[appliedIndexFileSize-sha256.Size:]
	if want := sha256.Sum256(body); !bytes.Equal(sum, want[:]) {
		return Position{}, errors.New("damaged: its checksum does not agree")
	}
	numbers := body[len(appliedIndexMagic):]
	return Position{binary.BigEndian.Uint64(numbers), binary.BigEndian.Uint64(numbers[8:])}, nil
}

// EncodePosition returns the content of a mark file.
func EncodePosition(p Position) []byte {
	content := []byte(appliedIndexMagic)
	content = binary.BigEndian.AppendUint64(content, p.Incarnation)
	content = binary.BigEndian.AppendUint64(content, p.Index)
	sum := sha256.Sum256(content)
	return append(content, sum[:]...)
}

// Advance remembers that the state contains this position, without writing.
func (a *AppliedIndexFile) Advance(p Position) {
	a.latestMu.Lock()
	defer a.latestMu.Unlock()
	if a.latest.Before(p) {
		a.latest = p
	}
}

// Latest returns the furthest position that was noted. It may not be on disk yet.
func (a *AppliedIndexFile) Latest() Position {
	a.latestMu.Lock()
	defer a.latestMu.Unlock()
	return a.latest
}

// Sync returns when the noted position is on disk.
func (a *AppliedIndexFile) Sync() error {
	want := a.Latest()
	a.writeMu.Lock()
	defer a.writeMu.Unlock()
	if !a.persisted.Before(want) {
		return nil // another caller's write included this position
	}
	return a.persist(a.Latest())
}

func (a *AppliedIndexFile) persist(p Position) error {
	if a.path != "" {
		if err := secret.WriteFile(a.path, EncodePosition(p)); err != nil {
			return fmt.Errorf("node: write mark: %w", err)
		}
	}
	a.persisted = p
	return nil
}

// checkLogNotBehind fails where the log's last index does not reach the mark.
func (a *AppliedIndexFile) checkLogNotBehind(last uint64) error {
	if last < a.persisted.Index {
		return &BehindMarkError{Mark: a.persisted.Index, Incarnation: a.persisted.Incarnation, Last: last}
	}
	return nil
}

// BehindMarkError refuses a start: this node has applied more than its log and
// snapshots now hold.
type BehindMarkError struct {
	Mark        uint64 // the index that this node has applied
	Incarnation uint64 // of the cluster, at the mark
	Last        uint64 // the last index that its log or snapshot holds
}

func (e *BehindMarkError) Error() string {
	return fmt.Sprintf("node: start refused: this node has applied entry %d (incarnation %d), but its log and snapshots end at entry %d: "+
		"they were lost or replaced by older ones; this node does not come back under its ID: "+
		"remove it from the cluster (nodectl cluster remove) and join with an empty data folder; "+
		"where too few others are left for that, go on at one of them (nodectl cluster recover), "+
		"and where no log is left, from a backup (nodectl cluster restore)", e.Mark, e.Incarnation, e.Last)
}

// OpenAppliedIndexFile opens the mark of a data folder, and creates it in one that is new.
// A folder with a log but no mark was tampered with or half restored.
func OpenAppliedIndexFile(path string, hasState bool, last uint64) (*AppliedIndexFile, error) {
	if path == "" {
		return &AppliedIndexFile{}, nil
	}
	a, err := readAppliedIndexFile(path)
	switch {
	case errors.Is(err, fs.ErrNotExist) && !hasState:
		return createAppliedIndexFile(path)
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("node: start refused: the log holds entries up to %d, but its mark %s is missing: "+
			"put the file back, or remove this node from the cluster and join with an empty data folder", last, path)
	case err != nil:
		return nil, err
	}
	return a, a.checkLogNotBehind(last)
}
