package replog

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
	bbolterrors "go.etcd.io/bbolt/errors"
)

// entryChecksumSize is the size of an entry's checksum, which is a truncated SHA-256 hash.
const entryChecksumSize = 16

// A ChecksummedLog is a [raft.LogStore] that stores a checksum with each entry, and verifies it when
// the entry is read. bbolt has no checksums for the data that it stores. Without this layer, a node
// would apply an entry that its disk had corrupted and, as leader, replicate it to other members.
//
// The checksum is stored in the entry's Extensions field, which Raft reserves for its users. It is
// removed again on reading, so Raft never sees it.
type ChecksummedLog struct {
	raft.LogStore
	path string      // the log's file, for error messages
	fail func(error) // stops the log permanently; nil until Raft is about to start
}

// entryChecksum returns the checksum of the fields that must be the same on all members: the entry's
// index, term, type and data.
func entryChecksum(entry *raft.Log) []byte {
	header := binary.BigEndian.AppendUint64(nil, entry.Index)
	header = binary.BigEndian.AppendUint64(header, entry.Term)
	h := sha256.New()
	h.Write(append(header, byte(entry.Type)))
	h.Write(entry.Data)
	return h.Sum(nil)[:entryChecksumSize]
}

// StoreLog implements [raft.LogStore].
func (c *ChecksummedLog) StoreLog(entry *raft.Log) error { return c.StoreLogs([]*raft.Log{entry}) }

// StoreLogs implements [raft.LogStore]. It adds the checksums to copies of the entries, and leaves
// the originals unchanged.
func (c *ChecksummedLog) StoreLogs(entries []*raft.Log) error {
	checksummed := make([]*raft.Log, len(entries))
	for i, entry := range entries {
		clone := *entry
		clone.Extensions = entryChecksum(entry)
		checksummed[i] = &clone
	}
	return c.LogStore.StoreLogs(checksummed)
}

// GetLog implements [raft.LogStore]. If the stored entry cannot be decoded, has the wrong index or
// fails its checksum, GetLog returns a [DamagedLogError], and stops the log if it is running.
func (c *ChecksummedLog) GetLog(index uint64, entry *raft.Log) error {
	err := c.LogStore.GetLog(index, entry)
	switch {
	case errors.Is(err, raft.ErrLogNotFound),
		errors.Is(err, bbolterrors.ErrDatabaseNotOpen),
		errors.Is(err, bbolterrors.ErrInvalidMapping):
		return err // these errors do not indicate that the entry is damaged
	case err != nil:
		return c.failDamagedEntry(index, entry, err)
	case entry.Index != index || !bytes.Equal(entry.Extensions, entryChecksum(entry)):
		return c.failDamagedEntry(index, entry, errors.New("checksum mismatch"))
	}
	entry.Extensions = nil
	return nil
}

// failDamagedEntry clears the damaged entry that was read from index, stops the log if it is running,
// and returns a [DamagedLogError].
func (c *ChecksummedLog) failDamagedEntry(index uint64, entry *raft.Log, cause error) error {
	*entry = raft.Log{}
	damagedErr := &DamagedLogError{Path: c.path, Cause: fmt.Errorf("entry %d: %w", index, cause)}
	if c.fail != nil {
		c.fail(damagedErr)
	}
	return damagedErr
}
