package replog

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"syscall"

	"go.etcd.io/bbolt"
)

// The layout of a page in bbolt's file format 2: a header, then elements of a fixed size, then the
// keys and values. Each element says where its key and value are, counted from its own start.
const (
	pageHeaderSize  = 16 // id 8, flags 2, count 2, number of overflow pages 4
	pageElementSize = 16 // branch: pos 4, key 4, page 8; leaf: flags 4, pos 4, key 4, value 4
	branchPageFlag  = 1
	leafPageFlag    = 2

	bucketHeaderSize = 16 // root page 8 (0: the bucket's only page follows), sequence 8
	firstDataPage    = 2  // after the two meta pages
)

// pageChecker checks the pages of a bbolt file. From a damaged page, bbolt may read memory that is
// not there, or follow pages in circles. It does so on a goroutine of its own, whose panic nobody
// can catch. A file that passes this check can be opened by bbolt.
type pageChecker struct {
	file      io.ReaderAt
	pageSize  int64  // of a page
	pageCount uint64 // number of pages in use
	visited   map[uint64]bool
}

// checkBoltPages reads every page that the log's file should have, and fails with a *DamagedLogError
// at the first damaged one.
func checkBoltPages(path string) (err error) {
	defer func() {
		if cause := recover(); cause != nil { // from bbolt, over the two meta pages
			err = &DamagedLogError{Path: path, Cause: fmt.Errorf("%v", cause)}
		}
	}()
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	opened := func(string, int, os.FileMode) (*os.File, error) { return file, nil }
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true, Timeout: storeLockTimeout, OpenFile: opened})
	if err != nil {
		return err
	}
	defer db.Close()
	// bbolt only closes the file. A child process that is just starting has a copy, which would keep the lock.
	defer syscall.Flock(int(file.Fd()), syscall.LOCK_UN)
	return db.View(func(tx *bbolt.Tx) error {
		size := int64(db.Info().PageSize)
		reader := &pageChecker{file: file, pageSize: size, pageCount: uint64(tx.Size() / size), visited: make(map[uint64]bool)}
		if err := reader.walkBucket(uint64(tx.Cursor().Bucket().Root()), reader.checkRootElement); err != nil {
			return &DamagedLogError{Path: path, Cause: err}
		}
		return nil
	})
}

// boltElement is one key in a page. In a branch it has the page with the keys from this one on, in a
// leaf the key's value.
type boltElement struct {
	key, value []byte
	isBucket   bool
	childPage  uint64
}

// keyRange is the range of keys that a page may have: from low on, and below high. nil is no limit.
type keyRange struct{ low, high []byte }

// walkBucket reads a bucket's pages, and calls leaf for each element of its leaves.
func (r *pageChecker) walkBucket(root uint64, leaf func(boltElement) error) error {
	return r.walkTree(root, keyRange{}, leaf)
}

// checkRootElement reads an element of the root's leaves, which must be a bucket.
func (r *pageChecker) checkRootElement(e boltElement) error {
	if !e.isBucket || len(e.value) < bucketHeaderSize {
		return fmt.Errorf("the bucket %q is none", e.key)
	}
	root := binary.LittleEndian.Uint64(e.value)
	if root != 0 {
		return r.walkBucket(root, checkNotBucket)
	}
	content := e.value[bucketHeaderSize:]
	if len(content) < pageHeaderSize || binary.LittleEndian.Uint16(content[8:]) != leafPageFlag {
		return fmt.Errorf("the bucket %q is none", e.key)
	}
	elements, err := parsePage(content, keyRange{})
	if err != nil {
		return fmt.Errorf("the bucket %q: %w", e.key, err)
	}
	return forEachElement(elements, checkNotBucket)
}

// checkNotBucket checks an element of a bucket's leaves, which must not be a bucket.
func checkNotBucket(e boltElement) error {
	if e.isBucket {
		return fmt.Errorf("the key %x is a bucket", e.key)
	}
	return nil
}

func forEachElement(elements []boltElement, do func(boltElement) error) error {
	for _, e := range elements {
		if err := do(e); err != nil {
			return err
		}
	}
	return nil
}

// walkTree reads a page and all pages below it. It ends, because page fails for a page that it has
// read before.
func (r *pageChecker) walkTree(id uint64, within keyRange, leaf func(boltElement) error) error {
	content, err := r.readPage(id)
	if err != nil {
		return fmt.Errorf("page %d: %w", id, err)
	}
	elements, err := parsePage(content, within)
	if err != nil {
		return fmt.Errorf("page %d: %w", id, err)
	}
	if binary.LittleEndian.Uint16(content[8:]) == leafPageFlag {
		return forEachElement(elements, leaf)
	}
	for i, e := range elements {
		below := keyRange{low: e.key, high: within.high}
		if i+1 < len(elements) {
			below.high = elements[i+1].key
		}
		if err := r.walkTree(e.childPage, below, leaf); err != nil {
			return err
		}
	}
	return nil
}

// readPage reads a page and its overflow pages.
func (r *pageChecker) readPage(id uint64) ([]byte, error) {
	if id < firstDataPage || id >= r.pageCount {
		return nil, fmt.Errorf("it is not a data page of this file, which has %d pages", r.pageCount)
	}
	head := make([]byte, pageHeaderSize)
	if _, err := r.file.ReadAt(head, int64(id)*r.pageSize); err != nil {
		return nil, err
	}
	if own := binary.LittleEndian.Uint64(head); own != id {
		return nil, fmt.Errorf("its header says that it is page %d", own)
	}
	more := uint64(binary.LittleEndian.Uint32(head[12:]))
	if more >= r.pageCount-id {
		return nil, fmt.Errorf("it claims %d overflow pages, but the file has %d pages in all", more, r.pageCount)
	}
	for i := id; i <= id+more; i++ {
		if r.visited[i] {
			return nil, errors.New("it is used in two places")
		}
		r.visited[i] = true
	}
	content := make([]byte, int64(more+1)*r.pageSize)
	_, err := r.file.ReadAt(content, int64(id)*r.pageSize)
	return content, err
}

// parsePage returns a page's elements. It fails unless their keys ascend and are in the given
// range.
func parsePage(content []byte, within keyRange) ([]boltElement, error) {
	flags, count := binary.LittleEndian.Uint16(content[8:]), int(binary.LittleEndian.Uint16(content[10:]))
	if flags != branchPageFlag && flags != leafPageFlag {
		return nil, fmt.Errorf("it is neither branch nor leaf (flags %#x)", flags)
	}
	if flags == branchPageFlag && count == 0 {
		return nil, errors.New("it is a branch without keys")
	}
	if pageHeaderSize+count*pageElementSize > len(content) {
		return nil, fmt.Errorf("it has no room for %d keys", count)
	}
	elements := make([]boltElement, count)
	for i := range elements {
		e, err := parseElement(content[pageHeaderSize+i*pageElementSize:], flags)
		if err != nil {
			return nil, fmt.Errorf("key %d: %w", i, err)
		}
		least, enough := within.low, 0
		if i > 0 {
			least, enough = elements[i-1].key, 1
		}
		if bytes.Compare(e.key, least) < enough || within.high != nil && bytes.Compare(e.key, within.high) >= 0 {
			return nil, fmt.Errorf("key %d, %x, is out of order", i, e.key)
		}
		elements[i] = e
	}
	return elements, nil
}

// parseElement reads the element at the start of content, which goes on to the page's end.
func parseElement(content []byte, flags uint16) (e boltElement, err error) {
	word := func(i int) int64 { return int64(binary.LittleEndian.Uint32(content[4*i:])) }
	var pos, key, value int64
	if flags == branchPageFlag {
		pos, key, e.childPage = word(0), word(1), binary.LittleEndian.Uint64(content[8:])
	} else {
		pos, key, value = word(1), word(2), word(3)
		switch word(0) {
		case 0:
		case 1:
			e.isBucket = true
		default:
			return boltElement{}, fmt.Errorf("unknown flags %#x", word(0))
		}
	}
	if pos+key+value > int64(len(content)) {
		return boltElement{}, errors.New("it ends beyond its page")
	}
	e.key, e.value = content[pos:pos+key], content[pos+key:pos+key+value]
	return e, nil
}
