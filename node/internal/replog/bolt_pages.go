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
	pageHead    = 16 // id 8, flags 2, count 2, number of overflow pages 4
	pageElement = 16 // branch: pos 4, key 4, page 8; leaf: flags 4, pos 4, key 4, value 4
	pageBranch  = 1
	pageLeaf    = 2

	bucketValue = 16 // root page 8 (0: the bucket's only page follows), sequence 8
	pageFirst   = 2  // after the two meta pages
)

// pageReader checks the pages of a bbolt file. From a damaged page, bbolt may read memory that is
// not there, or follow pages in circles. It does so on a goroutine of its own, whose panic nobody
// can catch. A file that passes this check can be opened by bbolt.
type pageReader struct {
	file io.ReaderAt
	size int64  // of a page
	end  uint64 // number of pages in use
	seen map[uint64]bool
}

// checkPages reads every page that the log's file should have, and fails with a *DamagedLogError
// at the first damaged one.
func checkPages(path string) (err error) {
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
		reader := &pageReader{file: file, size: size, end: uint64(tx.Size() / size), seen: make(map[uint64]bool)}
		if err := reader.bucket(uint64(tx.Cursor().Bucket().Root()), reader.root); err != nil {
			return &DamagedLogError{Path: path, Cause: err}
		}
		return nil
	})
}

// element is one key in a page. In a branch it has the page with the keys from this one on, in a
// leaf the key's value.
type element struct {
	key, value []byte
	bucket     bool
	page       uint64
}

// keys is the range of keys that a page may have: from low on, and below high. nil is no limit.
type keys struct{ low, high []byte }

// bucket reads a bucket's pages, and calls leaf for each element of its leaves.
func (r *pageReader) bucket(root uint64, leaf func(element) error) error {
	return r.tree(root, keys{}, leaf)
}

// root reads an element of the root's leaves, which must be a bucket.
func (r *pageReader) root(e element) error {
	if !e.bucket || len(e.value) < bucketValue {
		return fmt.Errorf("the bucket %q is none", e.key)
	}
	root := binary.LittleEndian.Uint64(e.value)
	if root != 0 {
		return r.bucket(root, entry)
	}
	content := e.value[bucketValue:]
	if len(content) < pageHead || binary.LittleEndian.Uint16(content[8:]) != pageLeaf {
		return fmt.Errorf("the bucket %q is none", e.key)
	}
	elements, err := parsePage(content, keys{})
	if err != nil {
		return fmt.Errorf("the bucket %q: %w", e.key, err)
	}
	return each(elements, entry)
}

// entry checks an element of a bucket's leaves, which must not be a bucket.
func entry(e element) error {
	if e.bucket {
		return fmt.Errorf("the key %x is a bucket", e.key)
	}
	return nil
}

func each(elements []element, do func(element) error) error {
	for _, e := range elements {
		if err := do(e); err != nil {
			return err
		}
	}
	return nil
}

// tree reads a page and all pages below it. It ends, because page fails for a page that it has
// read before.
func (r *pageReader) tree(id uint64, within keys, leaf func(element) error) error {
	content, err := r.page(id)
	if err != nil {
		return fmt.Errorf("page %d: %w", id, err)
	}
	elements, err := parsePage(content, within)
	if err != nil {
		return fmt.Errorf("page %d: %w", id, err)
	}
	if binary.LittleEndian.Uint16(content[8:]) == pageLeaf {
		return each(elements, leaf)
	}
	for i, e := range elements {
		below := keys{low: e.key, high: within.high}
		if i+1 < len(elements) {
			below.high = elements[i+1].key
		}
		if err := r.tree(e.page, below, leaf); err != nil {
			return err
		}
	}
	return nil
}

// page reads a page and its overflow pages.
func (r *pageReader) page(id uint64) ([]byte, error) {
	if id < pageFirst || id >= r.end {
		return nil, fmt.Errorf("it is not a data page of this file, which has %d pages", r.end)
	}
	head := make([]byte, pageHead)
	if _, err := r.file.ReadAt(head, int64(id)*r.size); err != nil {
		return nil, err
	}
	if own := binary.LittleEndian.Uint64(head); own != id {
		return nil, fmt.Errorf("its header says that it is page %d", own)
	}
	more := uint64(binary.LittleEndian.Uint32(head[12:]))
	if more >= r.end-id {
		return nil, fmt.Errorf("it claims %d overflow pages, but the file has %d pages in all", more, r.end)
	}
	for i := id; i <= id+more; i++ {
		if r.seen[i] {
			return nil, errors.New("it is used in two places")
		}
		r.seen[i] = true
	}
	content := make([]byte, int64(more+1)*r.size)
	_, err := r.file.ReadAt(content, int64(id)*r.size)
	return content, err
}

// parsePage returns a page's elements. It fails unless their keys ascend and are in the given
// range.
func parsePage(content []byte, within keys) ([]element, error) {
	flags, count := binary.LittleEndian.Uint16(content[8:]), int(binary.LittleEndian.Uint16(content[10:]))
	if flags != pageBranch && flags != pageLeaf {
		return nil, fmt.Errorf("it is neither branch nor leaf (flags %#x)", flags)
	}
	if flags == pageBranch && count == 0 {
		return nil, errors.New("it is a branch without keys")
	}
	if pageHead+count*pageElement > len(content) {
		return nil, fmt.Errorf("it has no room for %d keys", count)
	}
	elements := make([]element, count)
	for i := range elements {
		e, err := parseElement(content[pageHead+i*pageElement:], flags)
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
func parseElement(content []byte, flags uint16) (e element, err error) {
	word := func(i int) int64 { return int64(binary.LittleEndian.Uint32(content[4*i:])) }
	var pos, key, value int64
	if flags == pageBranch {
		pos, key, e.page = word(0), word(1), binary.LittleEndian.Uint64(content[8:])
	} else {
		pos, key, value = word(1), word(2), word(3)
		switch word(0) {
		case 0:
		case 1:
			e.bucket = true
		default:
			return element{}, fmt.Errorf("unknown flags %#x", word(0))
		}
	}
	if pos+key+value > int64(len(content)) {
		return element{}, errors.New("it ends beyond its page")
	}
	e.key, e.value = content[pos:pos+key], content[pos+key:pos+key+value]
	return e, nil
}
