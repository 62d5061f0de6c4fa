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
	// PeerIndexesFile is the file in the data directory that stores the [peerIndexes]. It consists of
	// peerIndexesMagic, one record for each member, and the SHA-256 hash of everything before it.
	PeerIndexesFile = "peers"

	// peerIndexesMagic identifies the file. Its last byte is the version of the format.
	peerIndexesMagic = "KCPEER\x00\x01"

	// peerIndexRecordSize is the size of a record: a node ID, and an index as a big-endian uint64.
	peerIndexRecordSize = len(dkek.NodeID{}) + 8
)

// peerIndexes records, for each other member, the index of the highest committed log entry that the
// member is known to have stored. A member that restarts requests its own index. If its log ends
// before that index, its data directory was rolled back; see [Manager.CheckRollback].
//
// Uncommitted entries are not recorded, because Raft may legitimately truncate them.
//
// It is safe for concurrent use. Changes reach the disk when SavePending is called.
type peerIndexes struct {
	files datadir.Files

	mu       sync.Mutex        // protects the following fields
	byMember map[string]uint64 // keyed by Raft server ID, which is the node ID in hexadecimal
	dirty    bool              // byMember has changed since it was last saved
}

// OpenPeerIndexes loads the indexes from [PeerIndexesFile]. A missing file yields no indexes.
//
// If the file cannot be read or is damaged, OpenPeerIndexes returns a usable empty value as well as
// the error. The node can still start, since the other members record indexes too.
func OpenPeerIndexes(files datadir.Files) (*peerIndexes, error) {
	p := &peerIndexes{files: files, byMember: map[string]uint64{}}
	content, err := files.Read(PeerIndexesFile)
	if errors.Is(err, fs.ErrNotExist) {
		return p, nil
	}
	if err != nil {
		return p, fmt.Errorf("node: cannot read the file %q: %w", PeerIndexesFile, err)
	}
	if err := p.decode(content); err != nil {
		return p, fmt.Errorf("node: cannot read the file %q: %w", PeerIndexesFile, err)
	}
	return p, nil
}

// Advance records that a member has stored the committed entry at index. It never lowers the
// member's index.
func (p *peerIndexes) Advance(id raft.ServerID, index uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if index > p.byMember[string(id)] {
		p.byMember[string(id)] = index
		p.dirty = true
	}
}

// Get returns a member's index, or 0 if none is recorded.
func (p *peerIndexes) Get(id dkek.NodeID) uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.byMember[id.String()]
}

// All returns a copy of all indexes, keyed by node ID in hexadecimal.
func (p *peerIndexes) All() map[string]uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return maps.Clone(p.byMember)
}

// deleteFunc deletes the indexes of the nodes for which del returns true. It also deletes any index
// whose server ID is not a valid node ID.
func (p *peerIndexes) deleteFunc(del func(dkek.NodeID) bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for serverID := range p.byMember {
		var id dkek.NodeID
		if !local.DecodeID(id[:], serverID) || del(id) {
			delete(p.byMember, serverID)
			p.dirty = true
		}
	}
}

// ResetPeerIndexes deletes the indexes of all members, which refer to a log that a restore has replaced.
func (m *Manager) ResetPeerIndexes() error {
	m.PeerIndexes.deleteFunc(func(dkek.NodeID) bool { return true })
	return m.PeerIndexes.SavePending()
}

// SavePending writes the indexes to disk if they have changed since they were last saved.
func (p *peerIndexes) SavePending() error {
	// Raft calls Advance for its messages, so the lock must not be held during the write.
	p.mu.Lock()
	content := p.encodeLocked()
	wasDirty := p.dirty
	p.dirty = false
	p.mu.Unlock()
	if !wasDirty {
		return nil
	}

	if err := p.files.Write(PeerIndexesFile, content); err != nil {
		p.mu.Lock()
		p.dirty = true // so that the next call tries again
		p.mu.Unlock()
		return fmt.Errorf("node: cannot write the file %q: %w", PeerIndexesFile, err)
	}
	return nil
}

// encodeLocked returns the content of [PeerIndexesFile]. It omits any index whose server ID is not a
// valid node ID. The caller must hold p.mu.
func (p *peerIndexes) encodeLocked() []byte {
	content := []byte(peerIndexesMagic)
	for _, serverID := range slices.Sorted(maps.Keys(p.byMember)) {
		id, err := hex.DecodeString(serverID)
		if err != nil || len(id) != len(dkek.NodeID{}) {
			continue
		}
		content = append(content, id...)
		content = binary.BigEndian.AppendUint64(content, p.byMember[serverID])
	}
	sum := sha256.Sum256(content)
	return append(content, sum[:]...)
}

// decode adds the records in content, which was read from [PeerIndexesFile], to p. After an error, p
// is unchanged. It does not lock p.mu, so it must be called before p is shared.
func (p *peerIndexes) decode(content []byte) error {
	recordsLen := len(content) - len(peerIndexesMagic) - sha256.Size
	if recordsLen < 0 || recordsLen%peerIndexRecordSize != 0 || !bytes.HasPrefix(content, []byte(peerIndexesMagic)) {
		return errors.New("the file is damaged or has an unsupported format")
	}
	body, sum := content[:len(peerIndexesMagic)+recordsLen], content[len(peerIndexesMagic)+recordsLen:]
	if want := sha256.Sum256(body); !bytes.Equal(sum, want[:]) {
		return errors.New("the file is damaged: checksum mismatch")
	}
	for record := range slices.Chunk(body[len(peerIndexesMagic):], peerIndexRecordSize) {
		id := dkek.NodeID(record[:len(dkek.NodeID{})])
		p.byMember[id.String()] = binary.BigEndian.Uint64(record[len(id):])
	}
	return nil
}
