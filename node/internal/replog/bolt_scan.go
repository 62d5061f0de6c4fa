package replog

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/fnv"
	"io"

	"github.com/hashicorp/go-msgpack/v2/codec"
	"github.com/hashicorp/raft"
)

// scanBatchSize is the number of entries that [logScan.step] verifies.
const scanBatchSize = 32

// errBatchDone ends a step of a [logScan] that has not reached the end of the log.
var errBatchDone = errors.New("the batch is complete")

// A logScan verifies the log's file while bbolt has it open. It does not use a transaction, which would read the page
// cache, and would block a write that has to extend the file.
type logScan struct {
	file      io.ReaderAt
	snapshots *snapshotStore
	owner     string // the expected value of keyOwner
	applied   uint64 // the log or the snapshot must reach this index

	last        uint64 // the last entry that was read
	lastDamaged uint64 // the last entry that is damaged or missing, or 0
}

// step verifies the next batch of entries, and returns the advanced scan. The error is nil at the end of the log, and
// otherwise errBatchDone, or damage to the file's structure. A concurrent write can look like any kind of damage.
func (s logScan) step() (logScan, error) {
	checker, rootPage, err := readMetaPages(s.file)
	if err != nil {
		return s, err
	}
	hasOwner, remaining := false, scanBatchSize
	checker.skipBelow = binary.BigEndian.AppendUint64(nil, s.last+1)
	checker.visitValue = func(bucket string, e boltElement) error {
		if bucket != "logs" || len(e.key) != 8 {
			hasOwner = hasOwner || (bucket == "conf" && string(e.key) == keyOwner && string(e.value) == s.owner)
		} else if index := binary.BigEndian.Uint64(e.key); index > s.last {
			s.verifyEntry(index, e.value)
			if remaining--; remaining == 0 {
				return errBatchDone
			}
		}
		return nil
	}
	if err := checker.walkBucket(rootPage, checker.checkRootElement); err != nil {
		return s, err
	}
	if !hasOwner {
		return s, errors.New("the record of its owner has changed")
	}
	s.recordGapBefore(s.applied + 1)
	return s, nil
}

// verifyEntry advances the scan to the entry at index, whose stored form is value.
func (s *logScan) verifyEntry(index uint64, value []byte) {
	s.recordGapBefore(index)
	s.last = index
	var entry raft.Log
	err := codec.NewDecoderBytes(value, new(codec.MsgpackHandle)).Decode(&entry)
	if err != nil || entry.Index != index || !bytes.Equal(entry.Extensions, entryChecksum(&entry)) {
		s.lastDamaged = index
	}
}

// recordGapBefore records damage unless the entry before index was read, or is included in the snapshot.
func (s *logScan) recordGapBefore(index uint64) {
	if index > max(s.last, s.snapshots.newestInfo().index)+1 {
		s.lastDamaged = index - 1
	}
}

// readMetaPages verifies both meta pages, and returns a checker and the root page for the later transaction. After its
// header, a meta page has a magic number, a version, the page size and flags (4 bytes each), and then a bucket header
// (16), the free list's page, the page count, the transaction ID and the FNV-1a hash of these fields (8 each).
func readMetaPages(file io.ReaderAt) (checker *pageChecker, rootPage uint64, err error) {
	checker = &pageChecker{file: file, visited: make(map[uint64]bool)}
	meta, order, newestTx := make([]byte, 64), binary.LittleEndian, uint64(0)
	for page := range int64(firstDataPage) {
		if _, err := file.ReadAt(meta, page*checker.pageSize+pageHeaderSize); err != nil {
			return nil, 0, err
		}
		hash := fnv.New64a()
		hash.Write(meta[:56])
		if hash.Sum64() != order.Uint64(meta[56:]) {
			return nil, 0, errors.New("corrupt database: checksum mismatch in a meta page")
		}
		if tx := order.Uint64(meta[48:]); tx >= newestTx {
			newestTx, rootPage = tx, order.Uint64(meta[16:])
			checker.pageSize, checker.pageCount = int64(order.Uint32(meta[8:])), order.Uint64(meta[40:])
		}
	}
	return checker, rootPage, nil
}
