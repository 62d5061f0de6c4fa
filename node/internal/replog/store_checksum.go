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

// entryChecksumSize is the number of bytes of a SHA-256 that are stored with an entry, in the field that
// Raft leaves to its users.
const entryChecksumSize = 16

// ChecksummedLog stores a checksum with every entry. bbolt has none for its content: an entry in which
// the disk flipped a bit would be applied here, and a leader would send it to others.
type ChecksummedLog struct {
	raft.LogStore
	path string
	fail func(error) // stops the log permanently; nil before it runs
}

// entryChecksum is the checksum over everything that members must agree on.
func entryChecksum(entry *raft.Log) []byte {
	head := binary.BigEndian.AppendUint64(nil, entry.Index)
	head = binary.BigEndian.AppendUint64(head, entry.Term)
	sum := sha256.New()
	sum.Write(append(head, byte(entry.Type)))
	sum.Write(entry.Data)
	return sum.Sum(nil)[:entryChecksumSize]
}

func (c *ChecksummedLog) StoreLog(entry *raft.Log) error { return c.StoreLogs([]*raft.Log{entry}) }

// StoreLogs stores copies of the entries, each with its checksum in Extensions.
func (c *ChecksummedLog) StoreLogs(entries []*raft.Log) error {
	summed := make([]*raft.Log, len(entries))
	for i, entry := range entries {
		one := *entry
		one.Extensions = entryChecksum(entry)
		summed[i] = &one
	}
	return c.LogStore.StoreLogs(summed)
}

// GetLog fails with a *DamagedLogError where the entry is not what was stored.
func (c *ChecksummedLog) GetLog(index uint64, entry *raft.Log) error {
	err := c.LogStore.GetLog(index, entry)
	switch {
	case err == nil && entry.Index == index && bytes.Equal(entry.Extensions, entryChecksum(entry)):
		entry.Extensions = nil
		return nil
	case err == nil:
		err = errors.New("its checksum does not agree")
	case errors.Is(err, raft.ErrLogNotFound), errors.Is(err, bbolterrors.ErrDatabaseNotOpen), errors.Is(err, bbolterrors.ErrInvalidMapping):
		return err
	}
	*entry = raft.Log{}
	damaged := &DamagedLogError{Path: c.path, Cause: fmt.Errorf("entry %d: %w", index, err)}
	if c.fail != nil {
		c.fail(damaged)
	}
	return damaged
}
