package hostlog

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

// maxListedSections is the maximum number of sections that an error lists.
const maxListedSections = 8

// ExtractBackup implements node.ExtractBackup. It reads the file once to find the section, and the section three times.
func ExtractBackup(w io.Writer, file io.ReaderAt, offset int64) (_ *fsm.BackupSummary, err error) {
	if offset < 0 {
		if offset, err = findOnlySection(file); err != nil {
			return nil, err
		}
	}
	var stateSize, missedSize byteCounter
	switch err := copySection(&stateSize, &missedSize, io.NewSectionReader(file, offset, math.MaxInt64)); {
	case errors.Is(err, ErrNoSection), errors.Is(err, errSectionAbsent):
		return nil, fmt.Errorf("no section of the custodians begins at offset %d", offset)
	case err != nil:
		return nil, err
	case stateSize == 0:
		return nil, errors.New("the server that wrote the snapshot had dropped log entries that it could not apply, " +
			"and so stored no keys: use another server's snapshot")
	case missedSize > 0:
		return nil, errors.New("the snapshot has log entries that its server could not apply, so keys may be " +
			"missing: use another server's snapshot, or load this one into an upgraded server and take a new one")
	}
	return fsm.WriteUnsignedBackup(w, func() io.Reader { return openState(file, offset) })
}

// openState returns a reader of the state in the section at offset.
func openState(file io.ReaderAt, offset int64) io.Reader {
	return &pieceReader{r: io.NewSectionReader(file, offset+int64(len(sectionMagic)), math.MaxInt64)}
}

// findOnlySection returns the offset of the section in file, or an error unless there is exactly one.
//
// Any user of a database may be able to store a section in a row. Damaged sections therefore count too: otherwise a
// planted one would be selected whenever the real one is damaged.
func findOnlySection(file io.ReaderAt) (int64, error) {
	magic := []byte(sectionMagic[:len(sectionMagic)-1]) // of any version
	window := make([]byte, pieceSize+len(magic)-1)      // windows overlap, so each magic is in exactly one
	var offsets []int64
	count := 0
	for start, atEnd := int64(0), false; !atEnd; start += pieceSize {
		n, err := file.ReadAt(window, start)
		if atEnd = err == io.EOF; err != nil && !atEnd {
			return 0, err
		}
		for _, rest, found := bytes.Cut(window[:n], magic); found; _, rest, found = bytes.Cut(rest, magic) {
			count++
			offsets = append(offsets, start+int64(n-len(rest)-len(magic)))
			if count > maxListedSections { // retain the first and last ones: a host writes its own outside the rows
				offsets = slices.Delete(offsets, maxListedSections/2, maxListedSections/2+1)
			}
		}
	}
	if count == 0 {
		return 0, errors.New("the file has no section of the custodians: it is not a snapshot of their host, " +
			"or it is truncated, compressed or encrypted")
	} else if count == 1 {
		return offsets[0], nil
	}
	var list []string
	for _, offset := range offsets {
		claim := "unreadable"
		if h, err := fsm.ReadSnapshotHeader(openState(file, offset)); err == nil {
			changed := time.UnixMilli(h.Time).UTC().Format(time.RFC3339)
			claim = fmt.Sprintf("cluster %.8s, index %d, %s", h.Cluster, h.Index, changed)
		}
		list = append(list, fmt.Sprintf("%d (%s)", offset, claim))
	}
	return 0, fmt.Errorf("the file has %d sections of the custodians, and those inside rows may be forged; "+
		"specify the offset of the host's own: %s", count, strings.Join(list, ", "))
}

// A byteCounter counts the bytes that are written to it, and discards them.
type byteCounter int64

func (c *byteCounter) Write(p []byte) (int, error) {
	*c += byteCounter(len(p))
	return len(p), nil
}
