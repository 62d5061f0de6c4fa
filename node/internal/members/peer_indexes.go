package members

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// PeerIndexesFile is the file in which peerIndexes are kept.
	PeerIndexesFile = "peers"
	// peerIndexesMagic begins the file; its last byte is the format.
	peerIndexesMagic    = "KCPEER\x00\x01"
	peerIndexRecordSize = len(dkek.NodeID{}) + 8
)

// peerIndexes has the highest committed entry that each other member is known to have on its
// disk. A member that asks can find out by it that its own data folder was put back to an older
// one. Entries that are not committed do not count: they may be cut off again. Safe for
// concurrent use.
type peerIndexes struct {
	files datadir.Files

	mu       sync.Mutex
	byMember map[string]uint64 // by node ID in hex, as Raft names servers
	dirty    bool              // since the last write
}

// OpenPeerIndexes reads the file. For a damaged file it returns an error and no indexes. That is no
// reason not to start: other members remember too.
func OpenPeerIndexes(f datadir.Files) (*peerIndexes, error) {
	p := &peerIndexes{files: f, byMember: map[string]uint64{}}
	content, err := f.Read(PeerIndexesFile)
	if errors.Is(err, fs.ErrNotExist) {
		return p, nil
	}
	if err == nil {
		err = p.decode(content)
	}
	if err != nil {
		return p, fmt.Errorf("node: the file %q: %w", PeerIndexesFile, err)
	}
	return p, nil
}

// Advance raises a member's index; it never lowers.
func (p *peerIndexes) Advance(id raft.ServerID, index uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if index > p.byMember[string(id)] {
		p.byMember[string(id)], p.dirty = index, true
	}
}

// Get returns a member's index; 0 if there is none.
func (p *peerIndexes) Get(id dkek.NodeID) uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.byMember[id.String()]
}

// All returns the indexes of all members, by node ID in hex.
func (p *peerIndexes) All() map[string]uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return maps.Clone(p.byMember)
}

// deleteFunc drops the indexes of members that were removed.
func (p *peerIndexes) deleteFunc(gone func(dkek.NodeID) bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for text := range p.byMember {
		var id dkek.NodeID
		if !local.DecodeID(id[:], text) || gone(id) {
			delete(p.byMember, text)
			p.dirty = true
		}
	}
}

// SavePending writes the indexes to disk if they have changed.
func (p *peerIndexes) SavePending() error {
	p.mu.Lock()
	content, changed := p.encodeLocked(), p.dirty
	p.dirty = false
	p.mu.Unlock()
	if !changed {
		return nil
	}
	if err := p.files.Write(PeerIndexesFile, content); err != nil {
		p.mu.Lock()
		p.dirty = true
		p.mu.Unlock()
		return fmt.Errorf("node: the file %q: %w", PeerIndexesFile, err)
	}
	return nil
}

func (p *peerIndexes) encodeLocked() []byte {
	content := []byte(peerIndexesMagic)
	for _, id := range slices.Sorted(maps.Keys(p.byMember)) {
		raw, err := hex.DecodeString(id)
		if err != nil || len(raw) != len(dkek.NodeID{}) {
			continue
		}
		content = binary.BigEndian.AppendUint64(append(content, raw...), p.byMember[id])
	}
	sum := sha256.Sum256(content)
	return append(content, sum[:]...)
}

func (p *peerIndexes) decode(content []byte) error {
	rows := len(content) - len(peerIndexesMagic) - sha256.Size
	if rows < 0 || rows%peerIndexRecordSize != 0 || !bytes.HasPrefix(content, []byte(peerIndexesMagic)) {
		return errors.New("not of this version, or damaged")
	}
	body, sum := content[:len(peerIndexesMagic)+rows], content[len(peerIndexesMagic)+rows:]
	if want := sha256.Sum256(body); !bytes.Equal(sum, want[:]) {
		return errors.New("damaged: its checksum does not agree")
	}
	for row := range slices.Chunk(body[len(peerIndexesMagic):], peerIndexRecordSize) {
		id := dkek.NodeID(row[:len(dkek.NodeID{})])
		p.byMember[id.String()] = binary.BigEndian.Uint64(row[len(id):])
	}
	return nil
}
