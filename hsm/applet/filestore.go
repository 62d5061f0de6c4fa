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

// A file identifier has two bytes: a prefix for the kind of file, and the number of the key or
// object. A few files have fixed identifiers.
const (
	prefixKey           = 0xCC // a key, which is addressed like a file
	prefixDescription   = 0xC4 // a key's PKCS#15 description
	prefixPublic        = 0xCE // a key's certificate or certificate request
	prefixData          = 0xCF // public data
	prefixSecretData    = 0xCD // data that can be read only after login
	prefixCACertificate = 0xCA // a CA's certificate

	prefixCertificateDescription = 0xC8 // a certificate's PKCS#15 description
	prefixDataDescription        = 0xC9 // a data file's PKCS#15 description

	fileIdentity   = 0x2F02 // the device's certificate chain
	fileToken      = 0x2F03 // token information, such as the label
	fileWrappedKey = 0x2F10 // a wrapped key that is too long for one command
)

// fileStore holds the card's files ("elementary files" in ISO 7816-4) in memory and, if root is
// set, persists each in a file on the host.
//
// A generation is the period from one initialisation of the card to the next. Each has its own
// directory, so a crash during an initialisation cannot leave the card with its previous files.
type fileStore struct {
	root      string // the card's directory, or "" for a card in memory
	dir       string // the current generation's subdirectory of root
	contents  map[uint16][]byte
	usedBytes int
}

// openFileStore loads the files of the named generation, and deletes those of other generations.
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

// startGeneration empties the in-memory store, creates the named generation's directory if
// necessary, and deletes the directories of other generations.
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

// put stores a file in memory only.
func (f *fileStore) put(id uint16, content []byte) {
	f.evict(id)
	f.contents[id] = content
	f.usedBytes += len(content) + fileOverhead
}

// evict removes a file from memory only.
func (f *fileStore) evict(id uint16) {
	if old, found := f.contents[id]; found {
		f.usedBytes -= len(old) + fileOverhead
		delete(f.contents, id)
	}
}

// write stores a file durably.
func (f *fileStore) write(id uint16, content []byte) error {
	if f.root != "" {
		if err := secret.WriteFile(f.path(id), content); err != nil {
			return fmt.Errorf("%w: %w", statusStorageFailure, err)
		}
	}
	f.put(id, content)
	return nil
}

// remove deletes a file durably.
func (f *fileStore) remove(id uint16) error {
	if f.root != "" {
		if err := os.Remove(f.path(id)); err != nil {
			return fmt.Errorf("%w: %w", statusStorageFailure, err)
		}
		if err := atomicfile.SyncDir(f.dir); err != nil {
			return fmt.Errorf("%w: %w", statusStorageFailure, err)
		}
	}
	f.evict(id)
	return nil
}

// sortedIDs returns the identifiers of all files in order.
func (f *fileStore) sortedIDs() []uint16 { return slices.Sorted(maps.Keys(f.contents)) }
