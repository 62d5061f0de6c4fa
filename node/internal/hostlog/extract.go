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

// A host program that embeds nodes (its custodians) includes their state in its own snapshots, as a
// section. A section starts with sectionMagic. It contains the state, followed by any missed entries: those
// that were committed, but that the server could not apply. This file finds a section without knowing the
// host's snapshot format, and converts it to a backup.

// maxListedSections is the maximum number of sections that an error lists.
const maxListedSections = 8

// ExtractBackup writes the state in the section at offset to w, as an unsigned backup. If offset is
// negative, it searches file, which must then contain exactly one section.
//
// To avoid holding the keys in memory, it reads the section three times, in addition to the search.
func ExtractBackup(w io.Writer, file io.ReaderAt, offset int64) (_ *fsm.BackupSummary, err error) {
	if offset < 0 {
		if offset, err = findOnlySection(file); err != nil {
			return nil, err
		}
	}

	// Verify the section's checksum and measure its two parts before writing anything.
	var stateSize byteCounter
	var entries bytes.Buffer
	err = copySection(&stateSize, &entries, io.NewSectionReader(file, offset, math.MaxInt64))
	switch {
	case errors.Is(err, ErrNoSection), errors.Is(err, errSectionAbsent):
		return nil, fmt.Errorf("the file has no keycustodian section at offset %d: "+
			"omit the offset to search the file", offset)
	case errors.Is(err, errSectionDamaged):
		return nil, fmt.Errorf("%w: use another copy of the file, or another server's snapshot", err)
	case err != nil:
		return nil, err
	case stateSize == 0:
		return nil, errors.New("the snapshot contains no keys, because its server had dropped log entries " +
			"that it could not apply: use another server's snapshot")
	case hasMissedCommands(entries.Bytes()):
		return nil, errors.New("the snapshot has log entries that its server could not apply, so keys may be " +
			"missing: use another server's snapshot. " +
			"If there is none, load this one into an upgraded server and take a new snapshot there")
	}
	return fsm.WriteUnsignedBackup(w, func() io.Reader { return openState(file, offset) })
}

// hasMissedCommands reports whether a section's stream of entries has anything but an unfinished restore.
func hasMissedCommands(stream []byte) bool {
	entries, err := parseEntries(stream)
	return err != nil || slices.ContainsFunc(entries, func(m missedEntry) bool {
		header, _, isRestore := parseRestoreEntry(m.entry)
		return !isRestore || header.Number+1 >= header.Count
	})
}

// openState returns a reader of the state in the section at offset. The state follows the magic as a sequence of
// chunks (pieces), which the reader joins.
func openState(file io.ReaderAt, offset int64) io.Reader {
	return &pieceReader{r: io.NewSectionReader(file, offset+int64(len(sectionMagic)), math.MaxInt64)}
}

// findOnlySection returns the offset of the section in file, or an error unless there is exactly one.
//
// If the host is a database, its snapshot also contains rows, and any user may be able to store a forged
// section in one. Damaged sections therefore count too: otherwise the forged section would be selected
// whenever the real one is damaged.
func findOnlySection(file io.ReaderAt) (int64, error) {
	count, offsets, err := scanForSections(file)
	if err != nil {
		return 0, err
	}
	if count == 0 {
		return 0, errors.New("the file has no keycustodian section: pass a complete snapshot of the host program. " +
			"If the file is compressed or encrypted, unpack it first")
	} else if count == 1 {
		return offsets[0], nil
	}
	var list []string
	for _, offset := range offsets {
		description := "unreadable"
		if header, err := fsm.ReadSnapshotHeader(openState(file, offset)); err == nil {
			changedAt := time.UnixMilli(header.Time).UTC().Format(time.RFC3339)
			description = fmt.Sprintf("cluster %.8s, index %d, %s", header.Cluster, header.Index, changedAt)
		}
		list = append(list, fmt.Sprintf("%d (%s)", offset, description))
	}
	return 0, fmt.Errorf("the file has %d keycustodian sections, and any inside database rows may be forged; "+
		"specify the first offset (--offset N) if the host program writes its section before the rows, "+
		"or the last if it writes it after them: %s", count, strings.Join(list, ", "))
}

// scanForSections counts the sections in file, and returns the offsets of at most maxListedSections of them.
// It omits those in the middle, because a host writes the real section before or after its rows.
func scanForSections(file io.ReaderAt) (count int, offsets []int64, err error) {
	magic := []byte(sectionMagic[:len(sectionMagic)-1]) // without the last byte, the format version
	// Consecutive windows overlap by just enough that each magic lies entirely within exactly one.
	window := make([]byte, pieceSize+len(magic)-1)
	for start := int64(0); ; start += pieceSize {
		n, err := file.ReadAt(window, start)
		if err != nil && err != io.EOF {
			return 0, nil, err
		}
		for pos := 0; ; pos += len(magic) {
			distance := bytes.Index(window[pos:n], magic)
			if distance < 0 {
				break
			}
			pos += distance
			count++
			offsets = append(offsets, start+int64(pos))
			if count > maxListedSections {
				offsets = slices.Delete(offsets, maxListedSections/2, maxListedSections/2+1)
			}
		}
		if err == io.EOF {
			return count, offsets, nil
		}
	}
}

// A byteCounter counts the bytes that are written to it, and discards them.
type byteCounter int64

func (c *byteCounter) Write(p []byte) (int, error) {
	*c += byteCounter(len(p))
	return len(p), nil
}
