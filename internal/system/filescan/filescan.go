// Package filescan finds backups or escrow files in a directory that may also contain unrelated files. Start with
// [ReadDir]. Programs outside this module cannot import it.
//
// Files are recognised by their content, whatever their names. A file that cannot be used is reported as [Skipped] if
// its name or content suggests that it is, or contains, a file of the wanted kind. Only the others are ignored.
package filescan

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// A Kind describes how to recognise a file that is of the wanted kind, but cannot be parsed.
type Kind struct {
	Extension string // the usual end of the name, in lower case
	Magic     string // the start of the content
	Err       error  // optional: the parser wraps this error if it recognises a file without Magic
}

// Backup is the kind of a cluster's backups.
var Backup = Kind{Extension: ".backup", Magic: "KCBACKUP"}

// checksumExtensions end the names of checksums and signatures, which are commonly named after the file they cover.
var checksumExtensions = []string{".md5", ".sha1", ".sha256", ".sha256sum", ".sha512", ".sig", ".minisig"}

// matches reports whether a file that failed to parse with err resembles the kind. head is the start of its content.
func (k Kind) matches(path string, head []byte, err error) bool {
	name := strings.ToLower(filepath.Base(path))
	hasName := strings.Contains(name, k.Extension) && !slices.Contains(checksumExtensions, filepath.Ext(name))
	return hasName || bytes.HasPrefix(head, []byte(k.Magic)) || errors.Is(err, k.Err)
}

// A Class states why a file was [Skipped].
type Class int

const (
	Suspect    Class = iota // it may be, or may contain, a file of the kind
	Unreadable              // its name declares it a file of the kind, possibly compressed, but it cannot be parsed
	Packed                  // it was parsed, but is compressed or inside an archive
	Hidden                  // it was parsed, but is hidden, so it may still be being written
)

// Skipped describes a file that cannot be used as it is. An archive has one for each relevant file in it.
type Skipped[T any] struct {
	Path  string
	Class Class
	Err   error // the parser's error, or one that names the file and how to use it
	Value T     // the parser's result, if IsParsed reports true
}

// IsParsed reports whether s.Value is set, so that the caller can determine whether the file matters.
func (s Skipped[T]) IsParsed() bool { return s.Class == Packed || s.Class == Hidden }

// ReadDir returns the results of parse for the regular files in dir, ordered by name. It follows symbolic links.
//
// listSkipped returns the files that could not be used, or dir itself if it cannot be read. It searches the archives,
// which takes time that most callers need not spend.
func ReadDir[T any](
	dir string, kind Kind, parse func(path string, content io.Reader) (T, error),
) (found []T, listSkipped func() []Skipped[T]) {
	s := scanner[T]{kind, parse}
	var skipped []Skipped[T]
	var searches []func() []Skipped[T]
	entries, err := os.ReadDir(dir)
	if err != nil {
		skipped = append(skipped, Skipped[T]{Path: dir, Class: Unreadable, Err: err})
	}
	for _, entry := range entries {
		path := filepath.Join(dir, entry.Name())
		if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
			continue
		}
		value, head, err := s.parseFile(path)
		packing, isPacked := formatOf(head)
		var ioErr *fs.PathError
		switch {
		case isHidden(path) && err == nil:
			err = fmt.Errorf("%s is hidden, and may be incomplete: to use it, specify that file", path)
			skipped = append(skipped, Skipped[T]{path, Hidden, err, value})
		case isHidden(path):
		case err == nil:
			found = append(found, value)
		case errors.Is(err, fs.ErrNotExist) && entry.Type().IsRegular():
			// The file was deleted after the directory was listed, which is not an error.
		case isPacked && !errors.Is(err, kind.Err):
			searches = append(searches, func() []Skipped[T] { return s.searchArchive(path, packing) })
		case filepath.Ext(path) == kind.Extension:
			skipped = append(skipped, Skipped[T]{Path: path, Class: Unreadable, Err: err})
		case kind.matches(path, head, err), errors.As(err, &ioErr):
			skipped = append(skipped, Skipped[T]{Path: path, Class: Suspect, Err: err})
		}
	}
	return found, func() []Skipped[T] {
		all := slices.Clone(skipped)
		for _, search := range searches {
			all = append(all, search()...)
		}
		return all
	}
}

func isHidden(path string) bool { return strings.HasPrefix(filepath.Base(path), ".") }

// A scanner holds the arguments of [ReadDir] that apply to every file.
type scanner[T any] struct {
	kind  Kind
	parse func(path string, content io.Reader) (T, error)
}

// parseFile returns the parser's result for the file at path, and the first bytes of the file.
func (s scanner[T]) parseFile(path string) (value T, head []byte, err error) {
	file, err := os.Open(path)
	if err != nil {
		return value, nil, err
	}
	defer file.Close()
	content, head, err := peek(file)
	if err != nil {
		return value, nil, err
	}
	value, err = s.parse(path, content)
	return value, head, err
}

// peek returns up to [HeadSize] bytes from the start of r, and a reader for all of r.
func peek(r io.Reader) (content io.Reader, head []byte, err error) {
	buffered := bufio.NewReader(r)
	head, err = buffered.Peek(HeadSize)
	if err == io.EOF {
		err = nil
	}
	return buffered, bytes.Clone(head), err
}

// searchArchive returns the files of the kind in the archive or compressed file at path. The result also includes
// the archive itself if it could not be searched completely, or if only its name suggests the kind.
func (s scanner[T]) searchArchive(path string, f format) (skipped []Skipped[T]) {
	err := walkArchive(path, f, func(m member) {
		value, err := s.parse(m.name, m.content)
		_, isNested := formatOf(m.head)
		if err == nil {
			skipped = append(skipped, Skipped[T]{path, Packed, m.unpackErr(), value})
		} else if isNested || s.kind.matches(m.name, m.head, err) {
			skipped = append(skipped, Skipped[T]{Path: path, Class: Suspect, Err: m.unpackErr()})
		}
	})
	hasName := s.kind.matches(path, nil, errUnsearchable)
	if err == nil && (skipped != nil || !hasName) {
		return skipped
	}
	// A name such as a.backup.xz declares the content, until a.backup shows that the user has unpacked the file.
	class := Suspect
	if err != nil && hasName && f.isNamedAfterContent && !exists(unpackedPath(path)) {
		class = Unreadable
	}
	return append(skipped, Skipped[T]{Path: path, Class: class, Err: f.unpackErr(path)})
}
