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
	peerIndexesMagic = "KCPEER\x00\x01"
	peerIndexSize    = len(dkek.NodeID{}) + 8
)

// peerIndexes has the highest committed entry that each other member is known to have on its
// disk. A member that asks can find out by it that its own data folder was put back to an older
// one. Entries that are not committed do not count: they may be cut off again. Safe for
// concurrent use.
type peerIndexes struct {
	files datadir.Files

	mu      sync.Mutex
	known   map[string]uint64 // by node ID in hex, as Raft names servers
	changed bool              // since the last write
}

// OpenPeerIndexes reads the file. For a damaged file it returns an error and no indexes. That is no
// reason not to start: other members remember too.
func OpenPeerIndexes(f datadir.Files) (*peerIndexes, error) {
	p := &peerIndexes{files: f, known: map[string]uint64{}}
	content, err := f.Read(PeerIndexesFile)
	if errors.Is(err, fs.ErrNotExist) {
		return p, nil
	}
	if err == nil {
		err = p.parse(content)
	}
	if err != nil {
		return p, fmt.Errorf("node: the file %q: %w", PeerIndexesFile, err)
	}
	return p, nil
}

// Note raises a member's index; it never lowers.
func (p *peerIndexes) Note(id raft.ServerID, index uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if index > p.known[string(id)] {
		p.known[string(id)], p.changed = index, true
	}
}

// Of returns a member's index; 0 if there is none.
func (p *peerIndexes) Of(id dkek.NodeID) uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.known[id.String()]
}

// All returns the indexes of all members, by node ID in hex.
func (p *peerIndexes) All() map[string]uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return maps.Clone(p.known)
}

// forget drops the indexes of members that were removed.
func (p *peerIndexes) forget(gone func(dkek.NodeID) bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for text := range p.known {
		var id dkek.NodeID
		if !local.DecodeID(id[:], text) || gone(id) {
			delete(p.known, text)
			p.changed = true
		}
	}
}

// Write writes the indexes to disk if they have changed.
func (p *peerIndexes) Write() error {
	p.mu.Lock()
	content, changed := p.encode(), p.changed
	p.changed = false
	p.mu.Unlock()
	if !changed {
		return nil
	}
	if err := p.files.Write(PeerIndexesFile, content); err != nil {
		p.mu.Lock()
		p.changed = true
		p.mu.Unlock()
		return fmt.Errorf("node: the file %q: %w", PeerIndexesFile, err)
	}
	return nil
}

func (p *peerIndexes) encode() []byte {
	content := []byte(peerIndexesMagic)
	for _, id := range slices.Sorted(maps.Keys(p.known)) {
		raw, err := hex.DecodeString(id)
		if err != nil || len(raw) != len(dkek.NodeID{}) {
			continue
		}
		content = binary.BigEndian.AppendUint64(append(content, raw...), p.known[id])
	}
	sum := sha256.Sum256(content)
	return append(content, sum[:]...)
}

func (p *peerIndexes) parse(content []byte) error {
	rows := len(content) - len(peerIndexesMagic) - sha256.Size
	if rows < 0 || rows%peerIndexSize != 0 || !bytes.HasPrefix(content, []byte(peerIndexesMagic)) {
		return errors.New("not of this version, or damaged")
	}
	body, sum := content[:len(peerIndexesMagic)+rows], content[len(peerIndexesMagic)+rows:]
	if want := sha256.Sum256(body); !bytes.Equal(sum, want[:]) {
		return errors.New("damaged: its checksum does not agree")
	}
	for row := range slices.Chunk(body[len(peerIndexesMagic):], peerIndexSize) {
		id := dkek.NodeID(row[:len(dkek.NodeID{})])
		p.known[id.String()] = binary.BigEndian.Uint64(row[len(id):])
	}
	return nil
}
