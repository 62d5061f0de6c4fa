package secret

import (
	"bytes"
	"context"
	"encoding/hex"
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

// Source fetches a secret each time that it is needed. The caller wipes the result.
type Source func(ctx context.Context) (*Bytes, error)

// maxSourceSize bounds what is read from a file or descriptor.
const maxSourceSize = 4096

// ParseSource reads a text that says where a secret comes from, and never contains
// the secret itself:
//
//	file:/run/pin        a file that only its owner and group can access
//	credential:NAME      a systemd credential ($CREDENTIALS_DIRECTORY/NAME)
//	fd:3                 an inherited descriptor, readable once
//	prompt               the terminal, without echo
//
// A secret that is text is the same however it was saved: a byte-order mark, UTF-16, and blanks and
// line ends around it are no part of it. [Alternatives] has what earlier builds read. An empty secret is
// refused. what names the secret in prompts and errors, which show the source as [RedactSource] does.
func ParseSource(source, what string) (Source, error) {
	kind, rest, _ := strings.Cut(source, ":")
	switch {
	case kind == "file" && rest != "":
		return fileSource(rest, what, RedactPath), nil
	case kind == "credential" && isFileName(rest):
		return func(ctx context.Context) (*Bytes, error) {
			folder := os.Getenv("CREDENTIALS_DIRECTORY")
			if folder == "" {
				return nil, fmt.Errorf("%s: systemd credential %s: %w", what, RedactName(rest), ErrNoCredentials)
			}
			return fileSource(filepath.Join(folder, rest), what, func(string) string { return filepath.Join(folder, RedactName(rest)) })(ctx)
		}, nil
	case kind == "fd":
		number, err := strconv.ParseUint(rest, 10, 16)
		if err != nil {
			return nil, fmt.Errorf("%s: source fd: wants a descriptor number", what)
		}
		return descriptorSource(int(number), what), nil
	case source == "prompt":
		return promptSource(what), nil
	}
	// The text is not repeated: somebody may have typed the secret itself.
	return nil, fmt.Errorf("%s: unknown source: use file:PATH, credential:NAME, fd:N or prompt", what)
}

func isFileName(name string) bool {
	return name != "" && name != "." && name != ".." && filepath.Base(name) == name
}

func fileSource(path, what string, show func(path string) string) Source {
	return func(ctx context.Context) (*Bytes, error) {
		content, err := Await(ctx, func() (*Bytes, error) { return readSecretFile(path, show) })
		if err != nil {
			return nil, fmt.Errorf("%s: %w", what, err)
		}
		return content, nil
	}
}

func readSecretFile(path string, show func(path string) string) (*Bytes, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, RedactPathError(err, show)
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	// Access by the group is allowed: a daemon may share a secret with its operators.
	if mode := info.Mode(); hasUnixPermissions && mode.IsRegular() && mode.Perm()&0o007 != 0 {
		return nil, fmt.Errorf("%s has mode %04o, open to every user: "+
			"run chmod o= on it, or if that changes nothing, mount its disk with -o umask=077; assume that others have read it", path, mode.Perm())
	}
	return readSecret(file, file.Name())
}

// descriptorSource reads an inherited descriptor once, when it is first asked. It reads a
// duplicate and leaves the descriptor open at its end. If the descriptor were closed, another
// file would soon get its number, and a second source of that number would read from that file.
func descriptorSource(number int, what string) Source {
	var mu sync.Mutex
	used := false
	return func(ctx context.Context) (*Bytes, error) {
		mu.Lock()
		defer mu.Unlock()
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		if used {
			return nil, fmt.Errorf("%s: descriptor %d was read before", what, number)
		}
		used = true
		file, err := dupDescriptor(number)
		if err != nil {
			return nil, fmt.Errorf("%s: descriptor %d: %w", what, number, err)
		}
		content, err := Await(ctx, func() (*Bytes, error) {
			defer file.Close()
			return readSecret(file, fmt.Sprintf("descriptor %d", number))
		})
		if err != nil {
			return nil, fmt.Errorf("%s: %w", what, err)
		}
		return content, nil
	}
}

func readSecret(from io.Reader, name string) (*Bytes, error) {
	buffer := make([]byte, maxSourceSize+1)
	defer Wipe(buffer)
	n, err := io.ReadFull(from, buffer)
	if err != nil && !errors.Is(err, io.EOF) && !errors.Is(err, io.ErrUnexpectedEOF) {
		return nil, err
	}
	if n > maxSourceSize {
		return nil, fmt.Errorf("%s: longer than %d bytes", name, maxSourceSize)
	}
	content := parseSecretText(buffer[:n])
	if content.Len() == 0 {
		return nil, fmt.Errorf("%s is empty", name)
	}
	return content, nil
}

// trimFinalNewline removes one newline from the end. One in 256 raw keys of 32 bytes
// ends in that byte, and keeps it.
func trimFinalNewline(b []byte) []byte {
	if len(b) == KeySize && !isText(b[:len(b)-1]) {
		return b
	}
	return bytes.TrimSuffix(bytes.TrimSuffix(b, []byte("\n")), []byte("\r"))
}

func isText(b []byte) bool {
	control := func(r rune) bool { return r < ' ' && r != '\t' && r != '\r' || r == 0x7F }
	return utf8.Valid(b) && !bytes.ContainsFunc(b, control)
}

// StaticSource returns a source that returns a copy of the same secret each time.
func StaticSource(b *Bytes) Source {
	return func(context.Context) (*Bytes, error) { return b.Clone(), nil }
}

// ReadKey fetches a 256-bit secret: 64 hexadecimal digits, 32 raw bytes, or a copy as
// [FormatPaperCopy] writes it. 32 hexadecimal digits are refused: they are a key of half the
// strength.
func ReadKey(ctx context.Context, source Source, what string) (*Bytes, error) {
	text, err := source(context.WithValue(ctx, promptContextKey{}, promptFunc(promptKey)))
	if err != nil {
		return nil, err
	}
	if raw := cloneRawKeyAlternative(text); raw != nil {
		text.Wipe()
		return raw, nil
	}
	switch text.Len() {
	case KeySize:
		if isHexAndSeparators(text) {
			text.Wipe()
			return nil, fmt.Errorf("%s: 32 characters of hexadecimal digits and blanks are only a part of a secret: give 64 digits, or the %d digits of a copy",
				what, 2*paperCopySize)
		}
		return text, nil
	case 2 * KeySize:
		defer text.Wipe()
		key := New(KeySize)
		text.With(func(p []byte) {
			key.With(func(q []byte) { _, err = hex.Decode(q, p) })
		})
		if err != nil {
			key.Wipe()
			return nil, fmt.Errorf("%s: 64 characters that are not all hexadecimal digits", what)
		}
		return key, nil
	}
	defer text.Wipe()
	if text.Len() < 2*paperCopySize {
		return nil, fmt.Errorf("%s: wants 64 hexadecimal digits, 32 raw bytes, or the %d digits of a copy", what, 2*paperCopySize)
	}
	var key *Bytes
	text.With(func(p []byte) { key, err = parsePaperCopy(p) })
	if err != nil {
		return nil, fmt.Errorf("%s: %w", what, err)
	}
	return key, nil
}

// cloneRawKeyAlternative returns a copy of the 32 raw bytes that a text may also stand for, or nil: some look like
// UTF-16.
func cloneRawKeyAlternative(text *Bytes) *Bytes {
	for _, other := range Alternatives(text) {
		raw := false
		other.With(func(p []byte) { raw = len(p) == KeySize && !isText(p) })
		if raw && !isHexAndSeparators(text) {
			return other.Clone()
		}
	}
	return nil
}

func isHexAndSeparators(text *Bytes) (only bool) {
	text.With(func(p []byte) {
		only = !bytes.ContainsFunc(p, func(r rune) bool { return !strings.ContainsRune("0123456789abcdefABCDEF -\r\n", r) })
	})
	return only
}

// ErrNoCredentials means that systemd gave this process no credentials.
var ErrNoCredentials = errors.New("CREDENTIALS_DIRECTORY is not set (is LoadCredential= in the unit?)")
