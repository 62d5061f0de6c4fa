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

// This file validates the structure of the log's bbolt file before bbolt opens it for use.
//
// bbolt trusts the pages of its file. Given a damaged page, it may read unmapped memory, follow a
// cycle of pages forever, or panic on a goroutine of its own, where the panic cannot be recovered.
// Checking the pages first turns such a crash into an error that tells the operator what to do.
//
// A bbolt file is an array of fixed-size pages, which form one B+ tree for each bucket. In the log's
// file, the root bucket contains only buckets, and those contain only ordinary values. A page
// consists of a header, an array of fixed-size elements, and then the elements' keys and values. If
// that does not fit, the page extends over the pages that follow it, called overflow pages.
//
// In version 2 of the format, the structures have these little-endian fields (sizes in bytes):
//
//	page header:    page ID (8), flags (2), element count (2), overflow page count (4)
//	branch element: key offset (4), key size (4), child page ID (8)
//	leaf element:   flags (4), key offset (4), key size (4), value size (4)
//	bucket header:  root page ID (8), sequence (8)
//
// A key offset is relative to the start of its element, and a value directly follows its key.

const (
	pageHeaderSize  = 16
	pageElementSize = 16 // the same for branch and leaf elements
	branchPageFlag  = 1
	leafPageFlag    = 2
	bucketLeafFlag  = 1 // in the flags of a leaf element: the value is a nested bucket

	bucketHeaderSize = 16
	firstDataPage    = 2 // pages 0 and 1 are bbolt's meta pages
)

// A boltPageHeader is the decoded header of a page.
type boltPageHeader struct {
	id       uint64
	flags    uint16
	count    int    // number of elements
	overflow uint64 // number of overflow pages
}

// parsePageHeader decodes the header of page, which must be at least pageHeaderSize bytes long.
func parsePageHeader(page []byte) boltPageHeader {
	return boltPageHeader{
		id:       binary.LittleEndian.Uint64(page),
		flags:    binary.LittleEndian.Uint16(page[8:]),
		count:    int(binary.LittleEndian.Uint16(page[10:])),
		overflow: uint64(binary.LittleEndian.Uint32(page[12:])),
	}
}

// A pageChecker walks the B+ trees of a bbolt file, and validates each page that it reaches.
type pageChecker struct {
	file      io.ReaderAt
	pageSize  int64           // in bytes
	pageCount uint64          // number of pages that bbolt has allocated
	visited   map[uint64]bool // IDs of the pages read so far, including overflow pages

	skipBelow  []byte                                   // subtrees that have only lower keys are not read
	visitValue func(bucket string, e boltElement) error // if not nil, is called for each value in a bucket
}

// checkBoltPages validates every page that is reachable from the root of the bbolt file at path. It
// returns a [DamagedLogError] for the first damaged page that it reaches. If bbolt cannot open the
// file, for example because both meta pages are invalid, bbolt's error is returned unchanged.
func checkBoltPages(path string) (err error) {
	defer func() {
		// bbolt is used here to read the meta pages, and may panic if they are damaged.
		if r := recover(); r != nil {
			err = &DamagedLogError{Path: path, Cause: fmt.Errorf("%v", r)}
		}
	}()

	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()

	// Let bbolt use the same file descriptor, so that its lock can be released below.
	useOpenFile := func(string, int, os.FileMode) (*os.File, error) { return file, nil }
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true, Timeout: storeLockTimeout, OpenFile: useOpenFile})
	if err != nil {
		return err
	}
	defer db.Close()
	// bbolt has locked the file. In read-only mode, it does not unlock the file, but relies on closing
	// the descriptor. If the process has just forked, the child has a copy of the descriptor until it
	// calls exec, and that copy would keep the file locked. So unlock it explicitly.
	defer syscall.Flock(int(file.Fd()), syscall.LOCK_UN)

	return db.View(func(tx *bbolt.Tx) error {
		pageSize := int64(db.Info().PageSize)
		checker := &pageChecker{
			file:      file,
			pageSize:  pageSize,
			pageCount: uint64(tx.Size() / pageSize),
			visited:   make(map[uint64]bool),
		}
		rootPage := uint64(tx.Cursor().Bucket().Root())
		if err := checker.walkBucket(rootPage, checker.checkRootElement); err != nil {
			return &DamagedLogError{Path: path, Cause: err}
		}
		return nil
	})
}

// A boltElement is a decoded element of a branch or leaf page.
type boltElement struct {
	key, value []byte // value is empty in a branch
	isBucket   bool   // in a leaf: whether value describes a nested bucket
	childPage  uint64 // in a branch: the page that holds the keys from key up to the next element's
}

// A keyRange is the half-open interval [low, high) in which the keys of a page must lie. A nil bound
// means that there is no limit on that side.
type keyRange struct{ low, high []byte }

// contains reports whether key lies within r.
func (r keyRange) contains(key []byte) bool {
	return bytes.Compare(key, r.low) >= 0 && (r.high == nil || bytes.Compare(key, r.high) < 0)
}

// walkBucket validates the pages of the bucket with the given root page, and calls visit for each
// leaf element.
func (c *pageChecker) walkBucket(rootPage uint64, visit func(boltElement) error) error {
	return c.walkTree(rootPage, keyRange{}, visit)
}

// checkRootElement checks that an element of the root bucket is itself a bucket, and validates that
// bucket's pages.
func (c *pageChecker) checkRootElement(e boltElement) error {
	if !e.isBucket || len(e.value) < bucketHeaderSize {
		return fmt.Errorf("corrupt database: root element %q is not a valid bucket", e.key)
	}
	visit := func(value boltElement) error {
		if err := checkNotBucket(value); err != nil || c.visitValue == nil {
			return err
		}
		return c.visitValue(string(e.key), value)
	}
	rootPage := binary.LittleEndian.Uint64(e.value)
	if rootPage != 0 {
		return c.walkBucket(rootPage, visit)
	}

	// A root page of 0 denotes an inline bucket, whose single leaf page follows the bucket header.
	page := e.value[bucketHeaderSize:]
	if len(page) < pageHeaderSize || parsePageHeader(page).flags != leafPageFlag {
		return fmt.Errorf("corrupt database: bucket %q has an invalid inline page", e.key)
	}
	elements, err := parsePage(page, keyRange{})
	if err != nil {
		return fmt.Errorf("bucket %q: %w", e.key, err)
	}
	return forEachElement(elements, visit)
}

// checkNotBucket returns an error if e is a bucket. Only the root bucket may contain buckets.
func checkNotBucket(e boltElement) error {
	if e.isBucket {
		return fmt.Errorf("corrupt database: unexpected nested bucket at database key %x", e.key)
	}
	return nil
}

// forEachElement calls visit for each element, and stops at the first error.
func forEachElement(elements []boltElement, visit func(boltElement) error) error {
	for _, e := range elements {
		if err := visit(e); err != nil {
			return err
		}
	}
	return nil
}

// walkTree validates page id and its descendants, whose keys must lie within bounds, and calls visit
// for each leaf element. It terminates even if the pages form a cycle, because readPage rejects a
// page that has been read before.
func (c *pageChecker) walkTree(id uint64, bounds keyRange, visit func(boltElement) error) error {
	page, err := c.readPage(id)
	if err != nil {
		return fmt.Errorf("page %d: %w", id, err)
	}
	elements, err := parsePage(page, bounds)
	if err != nil {
		return fmt.Errorf("page %d: %w", id, err)
	}
	if parsePageHeader(page).flags == leafPageFlag {
		return forEachElement(elements, visit)
	}

	for i, e := range elements {
		childBounds := keyRange{low: e.key, high: bounds.high}
		if i+1 < len(elements) {
			childBounds.high = elements[i+1].key
			if bytes.Compare(childBounds.high, c.skipBelow) <= 0 {
				continue
			}
		}
		if err := c.walkTree(e.childPage, childBounds, visit); err != nil {
			return err
		}
	}
	return nil
}

// readPage returns the content of page id and its overflow pages, and marks them as visited. It
// fails if any of them is outside the file or has been visited before.
func (c *pageChecker) readPage(id uint64) ([]byte, error) {
	if id < firstDataPage || id >= c.pageCount {
		return nil, fmt.Errorf("corrupt database: invalid data page number for a file of %d pages", c.pageCount)
	}
	offset := int64(id) * c.pageSize
	rawHeader := make([]byte, pageHeaderSize)
	if _, err := c.file.ReadAt(rawHeader, offset); err != nil {
		return nil, err
	}
	header := parsePageHeader(rawHeader)
	if header.id != id {
		return nil, fmt.Errorf("corrupt database: the header has the wrong page number %d", header.id)
	}
	if header.overflow >= c.pageCount-id {
		return nil, fmt.Errorf("corrupt database: the header claims %d overflow pages, but the file has only %d pages",
			header.overflow, c.pageCount)
	}

	for i := id; i <= id+header.overflow; i++ {
		if c.visited[i] {
			return nil, errors.New("corrupt database: the page is used in two places")
		}
		c.visited[i] = true
	}

	page := make([]byte, int64(header.overflow+1)*c.pageSize)
	_, err := c.file.ReadAt(page, offset)
	return page, err
}

// parsePage decodes the elements of a branch or leaf page, which must be at least pageHeaderSize
// bytes long. It fails unless the keys are in strictly ascending order and lie within bounds.
func parsePage(page []byte, bounds keyRange) ([]boltElement, error) {
	header := parsePageHeader(page)
	if header.flags != branchPageFlag && header.flags != leafPageFlag {
		return nil, fmt.Errorf("corrupt database: invalid page type: neither branch nor leaf (flags %#x)", header.flags)
	}
	if header.flags == branchPageFlag && header.count == 0 {
		return nil, errors.New("corrupt database: the branch page is empty")
	}
	if pageHeaderSize+header.count*pageElementSize > len(page) {
		return nil, fmt.Errorf("corrupt database: the page is too small for its %d elements", header.count)
	}

	elements := make([]boltElement, header.count)
	for i := range elements {
		e, err := parseElement(page[pageHeaderSize+i*pageElementSize:], header.flags)
		if err != nil {
			return nil, fmt.Errorf("element %d: %w", i, err)
		}
		isAscending := i == 0 || bytes.Compare(e.key, elements[i-1].key) > 0
		if !isAscending || !bounds.contains(e.key) {
			return nil, fmt.Errorf("corrupt database: element %d (database key %x) is out of order", i, e.key)
		}
		elements[i] = e
	}
	return elements, nil
}

// parseElement decodes the element at the start of data, which must extend to the end of the page.
// pageFlags determines whether it is a branch or a leaf element.
func parseElement(data []byte, pageFlags uint16) (e boltElement, err error) {
	// field returns the element's i'th 4-byte field. Sums of the results cannot overflow an int64.
	field := func(i int) int64 { return int64(binary.LittleEndian.Uint32(data[4*i:])) }

	var keyStart, keySize, valueSize int64
	if pageFlags == branchPageFlag {
		keyStart, keySize = field(0), field(1)
		e.childPage = binary.LittleEndian.Uint64(data[8:])
	} else {
		flags := field(0)
		if flags != 0 && flags != bucketLeafFlag {
			return boltElement{}, fmt.Errorf("corrupt database: unknown flags %#x", flags)
		}
		e.isBucket = flags == bucketLeafFlag
		keyStart, keySize, valueSize = field(1), field(2), field(3)
	}

	keyEnd := keyStart + keySize
	valueEnd := keyEnd + valueSize
	if valueEnd > int64(len(data)) {
		return boltElement{}, errors.New("corrupt database: the data extends beyond the end of the page")
	}
	e.key = data[keyStart:keyEnd]
	e.value = data[keyEnd:valueEnd]
	return e, nil
}
