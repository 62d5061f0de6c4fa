package filescan

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"compress/bzip2"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

// HeadSize is the number of bytes at the start of a file that suffice to recognise an archive.
const HeadSize = 512

// These limits bound the time that is spent on an archive, which may be huge and unrelated.
const (
	maxMembers = 1000
	maxTarSize = 16 << 20
)

var errUnsearchable = errors.New("the archive cannot be searched completely")

// A format is a format of archives or of compressed files.
type format struct {
	name   string
	offset int // the position of magic
	magic  string
	// command unpacks the file %[1]s, either as the new file %[2]s or into the directory %[3]s. It overwrites nothing.
	command string
	// isNamedAfterContent is set if unpacking a file normally yields the one at [unpackedPath].
	isNamedAfterContent bool
}

var formats = []format{
	{"gzip", 0, "\x1f\x8b", "gzip -dc < %[1]s > %[2]s", true},
	{"zstd", 0, "\x28\xb5\x2f\xfd", "zstd -dc < %[1]s > %[2]s", true},
	{"xz", 0, "\xfd7zXZ\x00", "xz -dc < %[1]s > %[2]s", true},
	{"bzip2", 0, "BZh", "bzip2 -dc < %[1]s > %[2]s", true},
	{"zip", 0, "PK\x03\x04", "unzip -jn %[1]s -d %[3]s", true},
	{"7z", 0, "7z\xbc\xaf\x27\x1c", "7z e -aos -o%[3]s %[1]s", false},
	{"rar", 0, "Rar!\x1a\x07", "unrar e -o- %[1]s %[3]s/", false},
	{"tar", 257, "ustar", "tar -xkf - -C %[3]s < %[1]s", false},
}

func formatOf(head []byte) (format, bool) {
	for _, f := range formats {
		if bytes.HasPrefix(head[min(f.offset, len(head)):], []byte(f.magic)) {
			return f, true
		}
	}
	return format{}, false
}

// CheckUnpacked returns an error if head, the start of the file at path, is that of an archive or a compressed file.
// The command that unpacks the file is in the message rather than in a hint, so that it also appears in warnings.
func CheckUnpacked(path string, head []byte) error {
	if f, isPacked := formatOf(head); isPacked {
		return f.unpackErr(path)
	}
	return nil
}

func (f format) unpackErr(path string) error {
	target := "FILE" // nothing can be written beside a pipe
	ifUnpacked := ""
	if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
		target = unusedPath(unpackedPath(path))
		if exists(unpackedPath(path)) {
			ifUnpacked = "if " + unpackedPath(path) + " is its content, move the compressed file elsewhere; otherwise "
		}
	}
	state := "compressed with " + f.name
	if f.name == "tar" {
		state = "a tar archive"
	}
	command := fmt.Sprintf(f.command, quotePath(path), quotePath(target), quotePath(filepath.Dir(path)))
	return fmt.Errorf("%s is %s: %sunpack it first (%s)", path, state, ifUnpacked, command)
}

// unpackedSuffix is appended to the name of an unpacked file if the name would otherwise be that of an existing file.
const unpackedSuffix = ".unpacked"

// unpackedPath returns the conventional path for the content of the compressed file at path.
func unpackedPath(path string) string {
	extension := filepath.Ext(path)
	if slices.Contains([]string{".gz", ".zst", ".xz", ".bz2", ".zip"}, strings.ToLower(extension)) {
		return strings.TrimSuffix(path, extension)
	}
	return path + unpackedSuffix
}

// unusedPath extends path until no such file exists, so that a printed command cannot overwrite a backup.
func unusedPath(path string) string {
	for exists(path) {
		path += unpackedSuffix
	}
	return path
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

// quotePath quotes path for a shell, so that the command does not mistake it for a flag either.
func quotePath(path string) string {
	if strings.HasPrefix(path, "-") {
		path = "./" + path
	}
	return words.ShellQuote(path)
}

// A member is a file in an archive, or the content of a compressed file.
type member struct {
	name      string
	head      []byte
	content   io.Reader    // includes head
	unpackErr func() error // returns an error with the command that unpacks the member beside the archive
}

// An unpackCommand returns a shell command that writes a member to target or, if that exists, to an unused path.
type unpackCommand func(target string) string

// walkArchive calls visit for each member of the file at path that is not hidden. It returns an error if it could not
// visit them all, as for the formats that the standard library cannot read.
func walkArchive(path string, f format, visit func(member)) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()

	// visitNamed visits one member of an archive.
	visitNamed := func(name string, r io.Reader, command unpackCommand) error {
		content, head, err := peek(r)
		if err != nil || isHidden(name) {
			return err
		}
		visit(member{name, head, content, func() error {
			target := filepath.Join(filepath.Dir(path), filepath.Base(name))
			return fmt.Errorf("%s is an archive that contains %s: unpack it first (%s)", path, name, command(target))
		}})
		return nil
	}

	stream, tarFlags := io.Reader(file), "-xOf"
	switch f.name {
	case "zip":
		return walkZip(file, f, visitNamed)
	case "gzip":
		tarFlags = "-xzOf"
		if stream, err = gzip.NewReader(file); err != nil {
			return err
		}
	case "bzip2":
		stream, tarFlags = bzip2.NewReader(file), "-xjOf"
	case "tar":
	default:
		return errUnsearchable
	}
	content, head, err := peek(stream)
	if err != nil {
		return err
	}
	if inner, _ := formatOf(head); inner.name == "tar" {
		return walkTar(content, fmt.Sprintf("tar %s - < %s", tarFlags, quotePath(path)), visitNamed)
	}
	visit(member{unpackedPath(path), head, content, func() error { return f.unpackErr(path) }})
	return nil
}

// walkZip visits the regular files in a zip archive. Their command unpacks the whole archive, because unzip converts
// names that are not ASCII, and would then not find a single member by its name.
func walkZip(file *os.File, f format, visit func(name string, r io.Reader, command unpackCommand) error) error {
	command := func(target string) string {
		dir := filepath.Dir(target)
		if exists(target) {
			dir = unusedPath(target)
		}
		return fmt.Sprintf(f.command, quotePath(file.Name()), "", quotePath(dir))
	}
	info, err := file.Stat()
	if err != nil {
		return err
	}
	archive, err := zip.NewReader(file, info.Size())
	if err != nil || len(archive.File) > maxMembers {
		return errUnsearchable
	}
	for _, entry := range archive.File {
		if !entry.Mode().IsRegular() {
			continue
		}
		content, err := entry.Open()
		if isEncrypted := entry.Flags&1 != 0; err != nil || isEncrypted {
			return errUnsearchable
		}
		err = visit(entry.Name, content, command)
		content.Close()
		if err != nil {
			return err
		}
	}
	return nil
}

// walkTar visits the regular files in a tar archive. extract writes the member that is appended to it.
func walkTar(r io.Reader, extract string, visit func(name string, r io.Reader, command unpackCommand) error) error {
	limited := &io.LimitedReader{R: r, N: maxTarSize}
	archive := tar.NewReader(limited)
	for range maxMembers {
		entry, err := archive.Next()
		if err == io.EOF && limited.N > 0 {
			return nil
		} else if err != nil {
			return err
		} else if entry.Typeflag != tar.TypeReg {
			continue
		}
		command := func(target string) string {
			return extract + " -- " + words.ShellQuote(entry.Name) + " > " + quotePath(unusedPath(target))
		}
		if err := visit(entry.Name, archive, command); err != nil {
			return err
		}
	}
	return errUnsearchable
}
