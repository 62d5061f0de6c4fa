package applet

import (
	"encoding/hex"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// Kinds of files, by the first byte of their identifier. The second byte is the number of the key.
const (
	prefixKey         = 0xCC // not a file: a key
	prefixDescription = 0xC4
	prefixPublic      = 0xCE // a certificate, or the request with which the card answered
	prefixData        = 0xCF
	prefixSecretData  = 0xCD // can be read only after login
	fileIdentity      = 0x2F02
	fileToken         = 0x2F03
	fileBlob          = 0x2F10 // a wrapped key that is too long for one command
)

// files has the card's elementary files. Each is a file of the host. Each initialisation
// starts a new life of the card, with its own folder.
type files struct {
	root   string // the parent folder of all lives; empty: in memory
	folder string
	all    map[uint16][]byte
	used   int
}

// openFiles reads the files of a life, and removes those of other lives.
func openFiles(root, life string) (*files, error) {
	f := &files{root: root}
	if err := f.begin(life); err != nil {
		return nil, err
	}
	if root == "" {
		return f, nil
	}
	entries, err := os.ReadDir(f.folder)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		number, err := hex.DecodeString(entry.Name())
		if err != nil || len(number) != 2 {
			continue // left by an interrupted write
		}
		content, err := os.ReadFile(filepath.Join(f.folder, entry.Name()))
		if err != nil {
			return nil, err
		}
		f.put(uint16(number[0])<<8|uint16(number[1]), content)
	}
	return f, nil
}

// begin makes the folder of a life, and removes those of other lives.
func (f *files) begin(life string) error {
	f.all, f.used = map[uint16][]byte{}, 0
	if f.root == "" {
		return nil
	}
	name := "files-" + life
	f.folder = filepath.Join(f.root, name)
	if err := os.MkdirAll(f.folder, 0o700); err != nil {
		return err
	}
	entries, err := os.ReadDir(f.root)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		if strings.HasPrefix(entry.Name(), "files-") && entry.Name() != name {
			if err := os.RemoveAll(filepath.Join(f.root, entry.Name())); err != nil {
				return err
			}
		}
	}
	return atomicfile.SyncDir(f.root)
}

func (f *files) path(id uint16) string { return filepath.Join(f.folder, fmt.Sprintf("%04X", id)) }

func (f *files) put(id uint16, content []byte) {
	f.forget(id)
	f.all[id] = content
	f.used += len(content) + fileHeader
}

func (f *files) forget(id uint16) {
	if old, found := f.all[id]; found {
		f.used -= len(old) + fileHeader
		delete(f.all, id)
	}
}

// write stores a file durably.
func (f *files) write(id uint16, content []byte) error {
	if f.root != "" {
		if err := secret.WriteFile(f.path(id), content); err != nil {
			return fmt.Errorf("%w: %w", statusStorage, err)
		}
	}
	f.put(id, content)
	return nil
}

// remove deletes a file durably.
func (f *files) remove(id uint16) error {
	if f.root != "" {
		if err := os.Remove(f.path(id)); err != nil {
			return fmt.Errorf("%w: %w", statusStorage, err)
		}
		if err := atomicfile.SyncDir(f.folder); err != nil {
			return fmt.Errorf("%w: %w", statusStorage, err)
		}
	}
	f.forget(id)
	return nil
}

// sorted returns the identifiers of all files in order.
func (f *files) sorted() []uint16 { return slices.Sorted(maps.Keys(f.all)) }
