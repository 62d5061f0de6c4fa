package secret

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"unicode/utf8"
)

// A Source fetches a secret on demand, for example by reading a file or prompting the user. The
// caller must wipe the result.
type Source func(ctx context.Context) (*Bytes, error)

// maxSourceSize is the largest number of bytes accepted from a file or a file descriptor.
const maxSourceSize = 4096

// ParseSource parses a specification of where to find a secret. The specification never contains
// the secret itself, and has one of these forms:
//
//	file:/run/pin        a file that only its owner and group can access
//	credential:NAME      a systemd credential ($CREDENTIALS_DIRECTORY/NAME)
//	fd:3                 an inherited file descriptor, which can be read only once
//	prompt               the terminal, without echo
//
// The returned Source normalises text, so that the secret does not depend on the editor that saved
// it: it decodes what has a byte-order mark, and strips that mark and surrounding white space.
// Input that is blank or cannot be decoded is not normalised, and loses at most a final line break.
// An empty secret is an error.
//
// If normalising changed the secret, [Alternatives] provides the original bytes, normally without
// their final line break. A caller can try those if the normalised secret is rejected.
//
// secretName describes the secret in prompts and errors, for example "PIN". A user may have passed
// the secret itself as spec, so errors avoid quoting the parts of spec that may be a secret.
func ParseSource(spec, secretName string) (Source, error) {
	kind, arg, _ := strings.Cut(spec, ":")
	switch {
	case kind == "file" && arg != "":
		return fileSource(arg, secretName, RedactPath), nil
	case kind == "credential" && isFileName(arg):
		return credentialSource(arg, secretName), nil
	case kind == "fd":
		fd, err := strconv.ParseUint(arg, 10, 16)
		if err != nil {
			return nil, fmt.Errorf("%s: fd: must be followed by a file descriptor number, as in fd:3", secretName)
		}
		return descriptorSource(int(fd), secretName), nil
	case spec == "prompt":
		return promptSource(secretName), nil
	}
	// Do not quote spec, which may be the secret itself.
	return nil, fmt.Errorf("%s: unknown source: use file:PATH, credential:NAME, fd:N or prompt", secretName)
}

// isFileName reports whether name is a single path element other than "." and "..".
func isFileName(name string) bool {
	switch name {
	case "", ".", "..":
		return false
	}
	return filepath.Base(name) == name
}

// credentialSource returns a Source that reads the systemd credential with the given name.
func credentialSource(name, secretName string) Source {
	return func(ctx context.Context) (*Bytes, error) {
		dir := os.Getenv("CREDENTIALS_DIRECTORY")
		if dir == "" {
			return nil, fmt.Errorf("%s: systemd credential %s: %w", secretName, RedactName(name), ErrNoCredentials)
		}
		// The directory comes from systemd, so only the name can be a misplaced secret.
		redact := func(string) string { return filepath.Join(dir, RedactName(name)) }
		source := fileSource(filepath.Join(dir, name), secretName, redact)
		return source(ctx)
	}
}

// fileSource returns a Source that reads the file at path on each call. If the file cannot be
// opened, the error shows redact(path) instead of path.
func fileSource(path, secretName string, redact func(path string) string) Source {
	return func(ctx context.Context) (*Bytes, error) {
		// The file may be a named pipe, on which a read can block indefinitely.
		content, err := Await(ctx, func() (*Bytes, error) { return readSecretFile(path, redact) })
		if err != nil {
			return nil, fmt.Errorf("%s: %w", secretName, err)
		}
		return content, nil
	}
}

// readSecretFile reads the secret in the file at path. On Unix it rejects a regular file whose mode
// grants any access to users other than its owner and group.
func readSecretFile(path string, redact func(path string) string) (*Bytes, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, RedactPathError(err, redact)
	}
	defer file.Close()

	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	// Group access is allowed, because a daemon may share a secret with its operators.
	if mode := info.Mode(); hasUnixPermissions && mode.IsRegular() && mode.Perm()&0o007 != 0 {
		return nil, fmt.Errorf("%s has mode %04o and is open to every user: run chmod o= on the file, and "+
			"assume that others have read the secret; if chmod has no effect, mount its disk with -o umask=077",
			path, mode.Perm())
	}
	return readSecret(file, file.Name())
}

// descriptorSource returns a Source that reads the inherited file descriptor fd to its end. The
// Source can be used once, and later calls return an error.
//
// The Source reads from a duplicate and leaves fd open. If it closed fd, the number would soon be
// reused for another file, and a second Source for the same number would read that file.
func descriptorSource(fd int, secretName string) Source {
	var mu sync.Mutex
	used := false
	return func(ctx context.Context) (*Bytes, error) {
		mu.Lock()
		defer mu.Unlock()
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		if used {
			return nil, fmt.Errorf("%s: file descriptor %d has already been read and cannot be read again: "+
				"use file:PATH or credential:NAME instead",
				secretName, fd)
		}
		used = true

		file, err := dupDescriptor(fd)
		if err != nil {
			return nil, fmt.Errorf("%s: descriptor %d: %w", secretName, fd, err)
		}
		content, err := Await(ctx, func() (*Bytes, error) {
			defer file.Close()
			return readSecret(file, fmt.Sprintf("descriptor %d", fd))
		})
		if err != nil {
			return nil, fmt.Errorf("%s: %w", secretName, err)
		}
		return content, nil
	}
}

// readSecret reads r to its end and normalises the content with [parseSecretText]. name identifies
// r in errors.
func readSecret(r io.Reader, name string) (*Bytes, error) {
	// Unlike io.ReadAll, a fixed buffer leaves no unwiped copies. The extra byte detects long input.
	buffer := make([]byte, maxSourceSize+1)
	defer Wipe(buffer)
	n, err := io.ReadFull(r, buffer)
	if err != nil && !errors.Is(err, io.EOF) && !errors.Is(err, io.ErrUnexpectedEOF) {
		return nil, err
	}
	if n > maxSourceSize {
		return nil, fmt.Errorf("%s: longer than %d bytes, which is the limit for a secret: "+
			"check that this is the right file", name, maxSourceSize)
	}

	content := parseSecretText(buffer[:n])
	if content.Len() == 0 {
		return nil, fmt.Errorf("%s is empty", name)
	}
	return content, nil
}

// trimFinalNewline removes one trailing "\n", "\r\n" or "\r" from b.
//
// A raw key is a key of [KeySize] random bytes, stored without any encoding. One in 256 raw keys happens
// to end in a newline byte, which must stay. b is therefore returned unchanged if it has the length of
// a raw key and the bytes before the last are not text.
func trimFinalNewline(b []byte) []byte {
	if len(b) == KeySize && !isText(b[:len(b)-1]) {
		return b
	}
	return bytes.TrimSuffix(bytes.TrimSuffix(b, []byte("\n")), []byte("\r"))
}

// isText reports whether b is valid UTF-8 without ASCII control characters, other than tab and
// carriage return.
func isText(b []byte) bool {
	isControl := func(r rune) bool {
		if r == '\t' || r == '\r' {
			return false
		}
		return r < ' ' || r == 0x7F // 0x7F is DEL
	}
	return utf8.Valid(b) && !bytes.ContainsFunc(b, isControl)
}

// StaticSource returns a Source that returns a new copy of b on each call.
func StaticSource(b *Bytes) Source {
	return func(context.Context) (*Bytes, error) { return b.Clone(), nil }
}

// ErrNoCredentials is wrapped by the error of a "credential:" Source if systemd did not pass any
// credentials to this process.
var ErrNoCredentials = errors.New("CREDENTIALS_DIRECTORY is not set (is LoadCredential= in the unit?)")
