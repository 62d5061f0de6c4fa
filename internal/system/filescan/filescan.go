// Package filescan finds backups or escrow files in a directory that may also contain unrelated files. Start with
// [ReadDir]. Programs outside this module cannot import it.
//
// Files are recognised by their content, whatever their names. A file that cannot be used is reported as [Skipped] if
// it may be, or may contain, a file of the wanted kind. Nothing is unpacked or decrypted.
package filescan

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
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

// ordinaryExtensions end the names of checksums, signatures, keys and escrow files. These are often named after a
// backup, or are readable only by their owner.
var ordinaryExtensions = []string{
	".md5", ".sha1", ".sha256", ".sha256sum", ".sha512", ".sig", ".minisig", ".key", ".pem", ".pub", ".crt", ".escrow",
}

// matches reports whether a file that failed to parse with err may be of the kind. head is the start of its content.
func (k Kind) matches(path string, head []byte, err error) bool {
	name := strings.ToLower(filepath.Base(path))
	if bytes.HasPrefix(head, []byte(k.Magic)) || errors.Is(err, k.Err) || filepath.Ext(name) == k.Extension {
		return true
	}
	isKeyOrSignature := bytes.HasPrefix(head, []byte("-----BEGIN ")) && !encryptedArmour.Match(head)
	return (strings.Contains(name, k.Extension) || errors.As(err, new(*fs.PathError))) &&
		!isKeyOrSignature && !slices.Contains(ordinaryExtensions, filepath.Ext(name))
}

// headSize is the number of bytes at the start of a file that are inspected. It exceeds the size of any RSA signature
// or share file of a card, but not that of a compressed backup.
const headSize = 513

// ordinaryPrefixes start the binary files that people store beside backups: escrow files, keys and certificates in
// DER, programs and printouts.
var ordinaryPrefixes = []string{"KCESCROW", "\x30\x82", "\x7fELF", "%PDF-"}

var (
	encryptedArmour = regexp.MustCompile(`^-----BEGIN (AGE ENCRYPTED|PGP MESSAGE|CMS)`)
	base64Text      = regexp.MustCompile(`^[A-Za-z0-9+/\r\n]+$`)
	ordinaryType    = regexp.MustCompile(`^(text/|image/png|image/jpeg)`) // a tar file can pass for other media
	// ordinaryHidden matches the names of the hidden files of macOS, Vim and this program.
	ordinaryHidden = regexp.MustCompile(`^\.(_|DS_Store$|keycustodian|.*\.(sw.|new)$)`)
)

// isOpaque reports whether a file that starts with head may be an archive, or may be compressed, encrypted or encoded.
func isOpaque(name string, head []byte) bool {
	hasPrefix := func(prefix string) bool { return bytes.HasPrefix(head, []byte(prefix)) }
	switch {
	case len(head) < headSize || slices.ContainsFunc(ordinaryPrefixes, hasPrefix) || ordinaryHidden.MatchString(name):
		return false
	case encryptedArmour.Match(head) || base64Text.Match(head):
		return !slices.Contains(ordinaryExtensions, filepath.Ext(name))
	}
	return !ordinaryType.MatchString(http.DetectContentType(head))
}

// A Class states why a file was [Skipped].
type Class int

const (
	Suspect Class = iota // it cannot be read, or it resembles a file of the kind but cannot be parsed
	Opaque               // it is binary or encoded data, and so may contain anything
	Hidden               // it was parsed, but is hidden, so it may still be being written
)

// Skipped describes a file that cannot be used as it is.
type Skipped[T any] struct {
	Path  string
	Class Class
	Err   error // the parser's error, or one that names the file and how to use it
	Value T     // the parser's result, if Class is Hidden
}

// ReadDir returns the results of parse for the regular files in dir, ordered by name. It follows symbolic links.
// skipped lists the files that could not be used, or dir itself if it cannot be read.
func ReadDir[T any](
	dir string, kind Kind, parse func(path string, content io.Reader) (T, error),
) (found []T, skipped []Skipped[T]) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		skipped = append(skipped, Skipped[T]{Path: dir, Class: Suspect, Err: err})
	}
	for _, entry := range entries {
		path := filepath.Join(dir, entry.Name())
		if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
			continue
		}
		value, head, err := parseFile(path, parse)
		isHidden := strings.HasPrefix(entry.Name(), ".")
		switch {
		case isHidden && err == nil:
			err = fmt.Errorf("%s is hidden, and may be incomplete: to use it, specify that file", path)
			skipped = append(skipped, Skipped[T]{path, Hidden, err, value})
		case isHidden && (bytes.HasPrefix(head, []byte(kind.Magic)) || bytes.HasPrefix(head, []byte{0})):
			// The file is still being written, or a crash interrupted that.
		case err == nil:
			found = append(found, value)
		case errors.Is(err, fs.ErrNotExist) && entry.Type().IsRegular():
			// The file was deleted after the directory was listed, which is not an error.
		case !isHidden && kind.matches(path, head, err):
			skipped = append(skipped, Skipped[T]{Path: path, Class: Suspect, Err: err})
		case isOpaque(entry.Name(), head):
			skipped = append(skipped, Skipped[T]{Path: path, Class: Opaque, Err: err})
		}
	}
	return found, skipped
}

// parseFile returns the result of parse for the file at path, and up to headSize bytes from the start of the file.
func parseFile[T any](path string, parse func(string, io.Reader) (T, error)) (value T, head []byte, err error) {
	file, err := os.Open(path)
	if err != nil {
		return value, nil, err
	}
	defer file.Close()
	content := bufio.NewReader(file)
	head, err = content.Peek(headSize)
	if err != nil && err != io.EOF {
		return value, nil, err
	}
	head = bytes.Clone(head) // parse overwrites the buffer
	value, err = parse(path, content)
	return value, head, err
}
