// Package escrowfile finds escrow files in a directory, selects one by its content, and detects outdated ones. Its API
// may change in any release.
//
// An escrow file holds one person's encrypted share of the DKEK, for use if the cluster is lost. Start with [List] or
// [Select]. [File.PaperText] converts a file to a text form for printing. The package reads only the public part of a
// file, which is not authenticated, so callers must still verify the files that it returns.
package escrowfile

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/system/filescan"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// A File is a parsed escrow file.
type File struct {
	*escrow.File
	Path    string
	Content []byte // in the binary form, without any appended line ends
}

// KCV returns the key check value of the file's DKEK.
func (f File) KCV() string { return f.Sharing.Plan.KCV.String() }

// String identifies the file in the terms that nodectl dkek check prints.
func (f File) String() string {
	return fmt.Sprintf("%s (person %s, KCV %s, made %s, sharing %.16s)",
		f.Path, f.PersonName, f.KCV(), words.Time(time.UnixMilli(f.Time)), f.SharingHash())
}

// plainFileHint is the remedy for an escrow file inside an archive or a word processor's document.
const plainFileHint = "unpack an archive first, and save a typed copy as plain text"

// Parse is like [escrow.Parse], but also accepts the text form of [File.PaperText], and ignores appended line ends.
// Its errors include path and, where one is known, a remedy.
func Parse(path string, content []byte) (File, error) {
	// The checksum at the end of the file can itself end in CR or LF bytes, so each possible length is tried.
	var err error
	end := len(bytes.TrimRight(content, "\r\n"))
	for size := end; size <= min(len(content), end+sha256.Size); size++ {
		var parsed *escrow.File
		if parsed, err = escrow.Parse(content[:size]); err == nil {
			return File{parsed, path, content[:size]}, nil
		}
	}
	// The content is not a valid binary file, but may be the text form.
	decoded, paperErr := readPaper(content)
	if !errors.Is(paperErr, errNotPaper) {
		if len(content) > escrow.MaxFileSize {
			return File{}, hints.Wrap("save one printout as plain text, and remove everything else",
				fmt.Errorf("%s: %w: the file is longer than %d bytes", path, errPaper, escrow.MaxFileSize))
		} else if paperErr != nil {
			return File{}, hints.Wrap("save the file as plain text, and compare it with the paper, "+
				"using the numbers at the start of the lines",
				fmt.Errorf("%s: %w: %v", path, errPaper, paperErr))
		}
		parsed, err := escrow.Parse(decoded)
		if err != nil {
			return File{}, fmt.Errorf("%s: %w: %w", path, errPaper, err)
		}
		return File{parsed, path, decoded}, nil
	}
	hint := hints.For(cause.NotAnEscrowFile) + "; " + plainFileHint
	if errors.Is(err, dkek.Damaged) || errors.Is(err, dkek.Truncated) {
		hint = "use another copy of the file; if there is none, use other people's escrow files"
	}
	return File{}, hints.Wrap(hint, fmt.Errorf("%s: %w", path, err))
}

// List returns the escrow files in dir, newest first. skipped lists the files that resemble escrow files, but cannot
// be used as they are.
func List(dir string) (files []File, skipped []filescan.Skipped[File]) {
	kind := filescan.Kind{Extension: ".escrow", Magic: "KCESCROW", Err: errPaper}
	files, skipped = filescan.ReadDir(dir, kind, func(path string, r io.Reader) (File, error) {
		content, err := io.ReadAll(io.LimitReader(r, escrow.MaxFileSize+1))
		if err != nil {
			return File{}, err
		}
		return Parse(path, content)
	})
	slices.SortStableFunc(files, func(a, b File) int {
		return cmp.Or(cmp.Compare(b.Time, a.Time), bytes.Compare(a.Ceremony[:], b.Ceremony[:]))
	})
	// Backups are opaque too. Unlike an older backup, a wrong escrow file is detected when it is used.
	return files, slices.DeleteFunc(skipped, func(s filescan.Skipped[File]) bool { return s.Class == filescan.Opaque })
}
