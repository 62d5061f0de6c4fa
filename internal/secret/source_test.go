package secret_test

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/internal/secret"
)

func TestFileSource(t *testing.T) {
	raw := append(bytes.Repeat([]byte{0xA5}, 31), '\n')
	for name, test := range map[string]struct{ content, want string }{
		"as it is":                    {"648219", "648219"},
		"newline":                     {"648219\n", "648219"},
		"newline of another system":   {"648219\r\n", "648219"},
		"several newlines":            {"648219\r\n\r\n", "648219"},
		"blanks around it":            {" \t648 219 \n", "648 219"},
		"byte-order mark":             {"\uFEFF648219\r\n", "648219"},
		"UTF-16":                      {"\xFF\xFE6\x004\x008\x002\x001\x009\x00\r\x00\n\x00", "648219"},
		"UTF-16, big endian":          {"\xFE\xFF\x006\x004\x008\x002\x001\x009", "648219"},
		"UTF-16 and a line end":       {"\xFF\xFE6\x004\x008\x002\x001\x009\x00\n", "648219"},
		"not ASCII":                   {"\xFF\xFE\xF6\x00\x3D\xD8\x00\xDE\r\x00\n\x00", "ö😀"},
		"blanks without a width":      {"\u200B648219\u00A0\n", "648219"},
		"Latin-1 is not guessed":      {"K\xF6lner Dom\r\n", "K\xF6lner Dom"},
		"end of a file of DOS":        {"648219\r\n\x1A", "648219"},
		"bytes":                       {" \xFF\xC0 \n", " \xFF\xC0 "},
		"31 characters":               {strings.Repeat("x", 31) + "\n", strings.Repeat("x", 31)},
		"raw key that ends like text": {string(raw), string(raw)},
		"as long as may be":           {strings.Repeat("x", 4096), strings.Repeat("x", 4096)},
	} {
		path := write(t, test.content, 0o600)
		for range 2 { // a file is read again each time
			b, err := fetch(t, "file:"+path)
			if err != nil {
				t.Errorf("%s: %v", name, err)
				continue
			}
			b.With(func(p []byte) {
				if string(p) != test.want {
					t.Errorf("%s: got %q", name, p)
				}
			})
		}
	}
	for name, content := range map[string]string{"empty": "", "only a newline": "\n", "too long": strings.Repeat("x", 4097)} {
		if _, err := fetch(t, "file:"+write(t, content, 0o600)); err == nil || !strings.Contains(err.Error(), "PIN") {
			t.Errorf("%s: %v", name, err)
		}
	}
	missing := filepath.Join(t.TempDir(), "none")
	if _, err := fetch(t, "file:"+missing); !errors.Is(err, os.ErrNotExist) || !strings.Contains(err.Error(), missing) {
		t.Errorf("missing: %v", err)
	}
	if _, err := fetch(t, "file:"+t.TempDir()); err == nil {
		t.Error("read a folder")
	}
}

// A file that every user can read or change is no secret; a group may share one.
func TestFileMode(t *testing.T) {
	for mode, good := range map[os.FileMode]bool{
		0o400: true, 0o600: true, 0o440: true, 0o640: true, 0o660: true,
		0o644: false, 0o604: false, 0o666: false, 0o602: false, 0o444: false,
	} {
		_, err := fetch(t, "file:"+write(t, "648219", mode))
		if good != (err == nil) {
			t.Errorf("mode %04o: %v", mode, err)
		}
		if err != nil && (!strings.Contains(err.Error(), "chmod") || strings.Contains(err.Error(), "648219")) {
			t.Errorf("mode %04o: the error has no way out, or the secret: %v", mode, err)
		}
	}
}

func TestCredentialSource(t *testing.T) {
	folder := t.TempDir()
	if err := os.WriteFile(filepath.Join(folder, "pin"), []byte("648219"), 0o400); err != nil {
		t.Fatal(err)
	}
	t.Setenv("CREDENTIALS_DIRECTORY", "")
	if _, err := fetch(t, "credential:pin"); err == nil || !strings.Contains(err.Error(), "CREDENTIALS_DIRECTORY") {
		t.Errorf("without systemd: %v", err)
	}
	t.Setenv("CREDENTIALS_DIRECTORY", folder)
	b, err := fetch(t, "credential:pin")
	if err != nil || b.Len() != 6 {
		t.Errorf("got %v", err)
	}
}

// A descriptor is read only once, by the first caller, and stays open. Otherwise
// another file could get its number, and a second source would read that file.
func TestDescriptorSource(t *testing.T) {
	reader, writer, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	fmt.Fprintln(writer, "648219")
	writer.Close()
	name := fmt.Sprintf("fd:%d", reader.Fd())
	source, err := secret.ParseSource(name, "PIN")
	if err != nil {
		t.Fatal(err)
	}
	var group sync.WaitGroup
	var mu sync.Mutex
	got := 0
	for range 8 {
		group.Go(func() {
			if b, err := source(t.Context()); err == nil && b.Len() == 6 {
				mu.Lock()
				got++
				mu.Unlock()
			}
		})
	}
	group.Wait()
	if got != 1 {
		t.Errorf("read %d times", got)
	}
	if _, err := source(t.Context()); err == nil || !strings.Contains(err.Error(), "already been read") {
		t.Errorf("again: %v", err)
	}
	if _, err := fetch(t, name); err == nil || !strings.Contains(err.Error(), "empty") {
		t.Errorf("by a second source: %v", err)
	}
	if _, err := reader.Stat(); err != nil {
		t.Errorf("the descriptor was closed: %v", err)
	}
	if _, err := fetch(t, "fd:65000"); err == nil || !strings.Contains(err.Error(), "65000") {
		t.Errorf("none such: %v", err)
	}
}

// A source says where a secret is. A text that is not a source may be the secret
// itself, and is not repeated.
func TestParseSourceRefuses(t *testing.T) {
	for _, text := range []string{
		"", "648219", "pin:648219", "file", "file:", "credential:", "credential:../648219", "credential:/648219",
		"credential:a/b648219", "credential:..", "credential:.", "fd", "fd:", "fd:-1", "fd:648219", "fd:3x648219",
		"prompt:648219", "Prompt648219", " file:/648219",
	} {
		_, err := secret.ParseSource(text, "PIN")
		if err == nil {
			t.Errorf("%q: taken", text)
			continue
		}
		if strings.Contains(err.Error(), "648219") || !strings.HasPrefix(err.Error(), "PIN: ") {
			t.Errorf("%q: %v", text, err)
		}
	}
	if _, err := secret.ParseSource("prompt", "PIN"); err != nil {
		t.Errorf("prompt: %v", err)
	}
}

func TestSourcesHonourContext(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for _, text := range []string{"file:" + write(t, "648219", 0o600), "fd:0", "prompt"} {
		source, err := secret.ParseSource(text, "PIN")
		if err != nil {
			t.Fatal(err)
		}
		if _, err := source(ctx); !errors.Is(err, context.Canceled) {
			t.Errorf("%s: %v", text, err)
		}
	}
}

func TestFixed(t *testing.T) {
	b := secret.Take([]byte("648219"))
	source := secret.StaticSource(b)
	for range 2 {
		got, err := source(t.Context())
		if err != nil || !got.Equal(b) {
			t.Fatalf("got %v", err)
		}
		got.Wipe() // a copy
	}
}

func TestKey(t *testing.T) {
	raw := append([]byte{0, 0xFF}, bytes.Repeat([]byte{0x80}, 30)...)
	for name, test := range map[string]struct {
		content string
		good    bool
	}{
		"digits":               {hex.EncodeToString(raw), true},
		"digits and a newline": {hex.EncodeToString(raw) + "\n", true},
		"capital digits":       {strings.ToUpper(hex.EncodeToString(raw)), true},
		"raw":                  {string(raw), true},
		"half as many digits":  {hex.EncodeToString(raw[:16]), false},
		"no digits":            {strings.Repeat("xy", 32), false},
		"63 digits":            {hex.EncodeToString(raw)[1:], false},
		"31 bytes":             {string(raw[1:]), false},
		"33 bytes":             {string(raw) + "\x01", false},
	} {
		key, err := secret.ReadKey(t.Context(), secret.StaticSource(secret.Take([]byte(strings.TrimSuffix(test.content, "\n")))), "seal secret")
		if test.good {
			if err != nil || !key.Equal(secret.Take(bytes.Clone(raw))) {
				t.Errorf("%s: %v", name, err)
			}
			continue
		}
		if err == nil {
			t.Errorf("%s: taken", name)
		} else if strings.Contains(err.Error(), test.content) || !strings.Contains(err.Error(), "seal secret") {
			t.Errorf("%s: %v", name, err)
		}
	}
	failed := errors.New("failed")
	if _, err := secret.ReadKey(t.Context(), func(context.Context) (*secret.Bytes, error) { return nil, failed }, "k"); !errors.Is(err, failed) {
		t.Errorf("a failing source: %v", err)
	}
}

// What an earlier build took for the secret in a file is still known, so that it opens what that
// build has closed.
func TestOthers(t *testing.T) {
	for content, want := range map[string][]string{
		"648219\r\n":                     nil,
		"\uFEFF648219\r\n":               {"\uFEFF648219"},
		"K\xF6lner Dom\n":                {"Kölner Dom"},
		"648219 \n\n":                    {"648219 \n"},
		"\x01\xFF\x03\x04\x05\x06\x07\n": {"\x01\xFF\x03\x04\x05\x06\x07\n"}, // a password of sc-hsm-tool
		" 23456\x07\n":                   {" 23456\x07", " 23456\x07\n"},
	} {
		b, err := fetch(t, "file:"+write(t, content, 0o600))
		if err != nil {
			t.Fatal(err)
		}
		copied := b.Clone()
		for _, others := range [][]*secret.Bytes{secret.Alternatives(b), secret.Alternatives(copied)} {
			if len(others) != len(want) {
				t.Fatalf("%q: %d others", content, len(others))
			}
			for i, other := range others {
				other.With(func(p []byte) {
					if string(p) != want[i] {
						t.Errorf("%q: got %q", content, p)
					}
				})
			}
		}
		b.Wipe()
		for _, other := range secret.Alternatives(b) {
			if other.Len() > 0 {
				t.Errorf("%q: not wiped", content)
			}
		}
		if others := secret.Alternatives(copied); len(others) > 0 && others[0].Len() == 0 {
			t.Errorf("%q: the copy was wiped too", content)
		}
	}
}

// A seal secret is the same however its file was saved, and raw bytes stay as they are.
func TestKeyFiles(t *testing.T) {
	raw := append([]byte{0xFF, 0xFE, 0, 0xFF}, bytes.Repeat([]byte{0x80}, 27)...) // begins like UTF-16
	raw = append(raw, ' ')
	digits := hex.EncodeToString(raw)
	wide := []byte{0xFF, 0xFE}
	for _, c := range []byte(digits + "\r\n") {
		wide = append(wide, c, 0)
	}
	for name, content := range map[string]string{
		"raw": string(raw), "raw and a newline": string(raw) + "\n", "digits with a mark": "\uFEFF" + digits + "\r\n",
		"digits between blanks": "  " + digits + " \n\n", "UTF-16": string(wide),
	} {
		source, err := secret.ParseSource("file:"+write(t, content, 0o600), "seal secret")
		if err != nil {
			t.Fatal(err)
		}
		key, err := secret.ReadKey(t.Context(), source, "seal secret")
		if err != nil || !key.Equal(secret.Take(bytes.Clone(raw))) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// The last byte of a binary secret and a final newline can together look like a Windows line break.
func TestABinarySecretThatEndsInACarriageReturn(t *testing.T) {
	raw := append(bytes.Repeat([]byte{0x80}, 31), '\r')
	source, err := secret.ParseSource("file:"+write(t, string(raw)+"\n", 0o600), "seal secret")
	if err != nil {
		t.Fatal(err)
	}
	key, err := secret.ReadKey(t.Context(), source, "seal secret")
	if err != nil || !key.Equal(secret.Take(bytes.Clone(raw))) {
		t.Errorf("the raw key was not read: %v", err)
	}

	password := raw[len(raw)-8:]
	read, err := fetch(t, "file:"+write(t, string(password)+"\n", 0o600))
	if err != nil {
		t.Fatal(err)
	}
	if !read.Equal(secret.Take(bytes.Clone(password[:7]))) {
		t.Error("a binary passphrase that is followed by a Windows line break has changed")
	}
	if alts := secret.Alternatives(read); len(alts) != 1 || !alts[0].Equal(secret.Take(password)) {
		t.Error("the raw password is not an alternative")
	}
}

func fetch(t *testing.T, text string) (*secret.Bytes, error) {
	t.Helper()
	source, err := secret.ParseSource(text, "PIN")
	if err != nil {
		t.Fatal(err)
	}
	return source(t.Context())
}

func write(t *testing.T, content string, mode os.FileMode) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(path, mode); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestHexadecimalKeyWithALatin1Space(t *testing.T) {
	source := func(context.Context) (*secret.Bytes, error) {
		return fetch(t, "file:"+write(t, strings.Repeat("61", 32)+"\xA0\r\n", 0o600))
	}
	key, err := secret.ReadKey(t.Context(), source, "seal")
	if err != nil || !key.Equal(secret.Take(bytes.Repeat([]byte("a"), 32))) {
		t.Errorf("wrong key: %v", err)
	}
}
