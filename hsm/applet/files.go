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

// fileStore has the card's elementary files. Each is a file of the host. Each initialisation
// starts a new life of the card, with its own folder.
type fileStore struct {
	root      string // the parent folder of all lives; empty: in memory
	dir       string
	contents  map[uint16][]byte
	usedBytes int
}

// openFileStore reads the files of a life, and removes those of other lives.
func openFileStore(root, generationName string) (*fileStore, error) {
	f := &fileStore{root: root}
	if err := f.startGeneration(generationName); err != nil {
		return nil, err
	}
	if root == "" {
		return f, nil
	}
	entries, err := os.ReadDir(f.dir)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		number, err := hex.DecodeString(entry.Name())
		if err != nil || len(number) != 2 {
			continue // left by an interrupted write
		}
		content, err := os.ReadFile(filepath.Join(f.dir, entry.Name()))
		if err != nil {
			return nil, err
		}
		f.put(uint16(number[0])<<8|uint16(number[1]), content)
	}
	return f, nil
}

// startGeneration makes the folder of a life, and removes those of other lives.
func (f *fileStore) startGeneration(generationName string) error {
	f.contents, f.usedBytes = map[uint16][]byte{}, 0
	if f.root == "" {
		return nil
	}
	name := "files-" + generationName
	f.dir = filepath.Join(f.root, name)
	if err := os.MkdirAll(f.dir, 0o700); err != nil {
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

func (f *fileStore) path(id uint16) string { return filepath.Join(f.dir, fmt.Sprintf("%04X", id)) }

func (f *fileStore) put(id uint16, content []byte) {
	f.evict(id)
	f.contents[id] = content
	f.usedBytes += len(content) + fileHeader
}

func (f *fileStore) evict(id uint16) {
	if old, found := f.contents[id]; found {
		f.usedBytes -= len(old) + fileHeader
		delete(f.contents, id)
	}
}

// write stores a file durably.
func (f *fileStore) write(id uint16, content []byte) error {
	if f.root != "" {
		if err := secret.WriteFile(f.path(id), content); err != nil {
			return fmt.Errorf("%w: %w", statusStorage, err)
		}
	}
	f.put(id, content)
	return nil
}

// remove deletes a file durably.
func (f *fileStore) remove(id uint16) error {
	if f.root != "" {
		if err := os.Remove(f.path(id)); err != nil {
			return fmt.Errorf("%w: %w", statusStorage, err)
		}
		if err := atomicfile.SyncDir(f.dir); err != nil {
			return fmt.Errorf("%w: %w", statusStorage, err)
		}
	}
	f.evict(id)
	return nil
}

// sortedIDs returns the identifiers of all files in order.
func (f *fileStore) sortedIDs() []uint16 { return slices.Sorted(maps.Keys(f.contents)) }
