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

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// appliedIndexMagic is the prefix of an [AppliedIndexFile]. Its last byte is the format version.
const appliedIndexMagic = "KCMARK\x00\x01"

// appliedIndexFileSize is the size of an [AppliedIndexFile]. The file consists of the magic prefix,
// the incarnation and the index as big-endian integers, and the SHA-256 hash of those three.
const appliedIndexFileSize = len(appliedIndexMagic) + 8 + 8 + sha256.Size

// A Position is a point in a cluster's history: a log index within an incarnation. The incarnation
// increases each time the cluster is recovered, or restored from a backup.
type Position struct {
	Incarnation, Index uint64
}

// Before reports whether p is earlier than q. Positions are ordered by incarnation, then by index.
func (p Position) Before(q Position) bool {
	if p.Incarnation != q.Incarnation {
		return p.Incarnation < q.Incarnation
	}
	return p.Index < q.Index
}

// An AppliedIndexFile records the furthest position that this node has applied. The file is named
// "mark", and that is also what messages and the manual call it.
//
// Its purpose is to detect that the log was lost or replaced with an older copy. A node that ran on
// such a log could repeat or contradict an action that it has already taken. The file is therefore
// stored outside the log's directory. A [Raft] records committed entries just before it applies them. At
// startup, it compares the position with its log, and applies the log up to there.
// An embedded node that shares its host program's log (package hostlog) compares the position with its
// state, once the state has caught up with that log.
//
// [AppliedIndexFile.Advance] updates the position in memory, and [AppliedIndexFile.Sync] writes it
// to disk. An AppliedIndexFile is safe for concurrent use.
type AppliedIndexFile struct {
	path string // if empty, the position is held in memory only

	writeMu   sync.Mutex // guards persisted, and is held while the file is written
	persisted Position   // the position in the file

	latestMu sync.Mutex // guards latest; separate, so that Advance does not wait for the disk
	latest   Position   // the furthest position applied, which may be ahead of persisted
}

// createAppliedIndexFile creates the file for a node that has not applied any entries.
func createAppliedIndexFile(path string) (*AppliedIndexFile, error) {
	f := &AppliedIndexFile{path: path}
	return f, f.persist(Position{})
}

// readAppliedIndexFile loads the file at path. If it does not exist, the error wraps
// [fs.ErrNotExist].
func readAppliedIndexFile(path string) (*AppliedIndexFile, error) {
	content, err := os.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("node: read the last applied log index: %w", err)
	}
	p, err := ParsePosition(content)
	if err != nil {
		return nil, fmt.Errorf("node: read the last applied log index from %s: %w; "+hints.For(cause.NodeUnusable), path, err)
	}
	return &AppliedIndexFile{path: path, persisted: p, latest: p}, nil
}

// ParsePosition decodes the output of [EncodePosition], and verifies its checksum.
func ParsePosition(content []byte) (Position, error) {
	if len(content) != appliedIndexFileSize || !bytes.HasPrefix(content, []byte(appliedIndexMagic)) {
		return Position{}, errors.New("the file is damaged or has an unsupported format")
	}
	body, sum := content[:appliedIndexFileSize-sha256.Size], content[appliedIndexFileSize-sha256.Size:]
	if want := sha256.Sum256(body); !bytes.Equal(sum, want[:]) {
		return Position{}, errors.New("the file is damaged: checksum mismatch")
	}
	fields := body[len(appliedIndexMagic):]
	return Position{Incarnation: binary.BigEndian.Uint64(fields), Index: binary.BigEndian.Uint64(fields[8:])}, nil
}

// EncodePosition encodes p in the format of an [AppliedIndexFile].
func EncodePosition(p Position) []byte {
	content := []byte(appliedIndexMagic)
	content = binary.BigEndian.AppendUint64(content, p.Incarnation)
	content = binary.BigEndian.AppendUint64(content, p.Index)
	sum := sha256.Sum256(content)
	return append(content, sum[:]...)
}

// Advance records in memory that the node has applied the log up to p. It does nothing if a later
// position is already recorded.
func (f *AppliedIndexFile) Advance(p Position) {
	f.latestMu.Lock()
	defer f.latestMu.Unlock()
	if f.latest.Before(p) {
		f.latest = p
	}
}

// Latest returns the furthest position recorded, which may not be on disk yet.
func (f *AppliedIndexFile) Latest() Position {
	f.latestMu.Lock()
	defer f.latestMu.Unlock()
	return f.latest
}

// Sync ensures that the position that was the latest at the time of the call is on disk. Concurrent
// calls can share one write.
func (f *AppliedIndexFile) Sync() error {
	want := f.Latest()
	f.writeMu.Lock()
	defer f.writeMu.Unlock()
	if !f.persisted.Before(want) {
		return nil // an earlier write already covers this position
	}
	// Read the position again, so that the write also covers the callers that are now waiting.
	return f.persist(f.Latest())
}

// persist atomically replaces the file with one that records p. The caller must hold f.writeMu,
// unless f is not shared yet.
func (f *AppliedIndexFile) persist(p Position) error {
	if f.path != "" {
		if err := secret.WriteFile(f.path, EncodePosition(p)); err != nil {
			return fmt.Errorf("node: save the last applied log index: %w", err)
		}
	}
	f.persisted = p
	return nil
}

// checkLogNotBehind returns a [BehindMarkError] if a log that ends at lastIndex does not reach the
// index in the file. It must be called before f is shared.
func (f *AppliedIndexFile) checkLogNotBehind(lastIndex uint64) error {
	if lastIndex < f.persisted.Index {
		return &BehindMarkError{Mark: f.persisted.Index, Incarnation: f.persisted.Incarnation, Last: lastIndex}
	}
	return nil
}

// A BehindMarkError prevents a node from using its log because, according to its [AppliedIndexFile], it
// has applied entries that are no longer in its log or snapshot.
type BehindMarkError struct {
	Mark        uint64 // the applied index recorded in the file
	Incarnation uint64 // the incarnation recorded in the file
	Last        uint64 // the last index in the log or snapshot
}

func (e *BehindMarkError) Error() string {
	return fmt.Sprintf("node: this node has applied entry %d (incarnation %d), "+
		"but its Raft log and snapshots end at entry %d, so they were lost or replaced by older copies",
		e.Mark, e.Incarnation, e.Last)
}

// OpenAppliedIndexFile opens the file at path, and returns a [BehindMarkError] if it records an
// index beyond lastIndex, the last index in the node's log or snapshot. If path is empty, the result
// is held in memory only.
//
// hasState indicates whether the node has used its log before. If it has not, a missing file is
// created. If it has, a missing file is an error: a new file would record index 0, and so would hide a
// rollback of the log.
func OpenAppliedIndexFile(path string, hasState bool, lastIndex uint64) (*AppliedIndexFile, error) {
	if path == "" {
		return &AppliedIndexFile{}, nil
	}
	f, err := readAppliedIndexFile(path)
	switch {
	case errors.Is(err, fs.ErrNotExist) && !hasState:
		return createAppliedIndexFile(path)
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("node: start refused: the Raft log has entries up to %d, but the file %s is missing, "+
			"so a rollback could not be detected: put the file back, or "+hints.For(cause.NodeUnusable),
			lastIndex, path)
	case err != nil:
		return nil, err
	}
	return f, f.checkLogNotBehind(lastIndex)
}
