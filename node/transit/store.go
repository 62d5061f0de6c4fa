package transit

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

const (
	// storeFormat is the version of the file format.
	storeFormat = 1
	// lockTimeout limits how long an update waits for the lock. lockRetryDelay is the time between attempts.
	lockTimeout, lockRetryDelay = 10 * time.Second, 5 * time.Millisecond
)

// store holds a map, either in memory or in a file that several agents may share. The file is read on every access, so
// that completed updates by other processes are visible immediately.
//
// An agent has one store for the Vault tokens that it has issued, and one for its mounts, which map URL paths to
// prefixes of key names.
type store[M ~map[string]T, T any] struct {
	path       string        // empty for an in-memory store
	repairHint string        // tells the user what to do about a damaged file
	semaphore  chan struct{} // serialises updates; a channel, so that waiting can time out

	mu      sync.Mutex // guards content and entries
	content []byte     // the file content that corresponds to entries; avoids decoding an unchanged file
	entries M
}

// storeFile is the JSON format of a store's file. SHA256 is the checksum of Entries, and matters for security. A token
// without an expiry or a use count is unlimited in that respect, so damage that drops such a field must be detected.
type storeFile struct {
	Format  int             `json:"format"`
	SHA256  string          `json:"sha256"`
	Entries json.RawMessage `json:"entries"`
}

// newStore returns a store that uses the named file in dir, or an in-memory store if dir is empty.
func newStore[M ~map[string]T, T any](dir, name, repairHint string) *store[M, T] {
	s := &store[M, T]{repairHint: repairHint, semaphore: make(chan struct{}, 1)}
	if dir != "" {
		s.path = filepath.Join(dir, name)
	}
	return s
}

// read returns the current entries, which the caller must not modify. A missing file counts as empty.
func (s *store[M, T]) read() (M, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.path == "" {
		return s.entries, nil
	}
	content, err := os.ReadFile(s.path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, nil
	case err != nil:
		return nil, refuse(http.StatusInternalServerError, "the agent cannot read its state: %v: "+
			"check the owner and permissions of that file", err)
	case s.content != nil && bytes.Equal(content, s.content):
		return s.entries, nil
	}
	entries, err := decodeEntries[M](content)
	if err != nil {
		return nil, refuse(http.StatusInternalServerError, "the agent cannot use %s: %v: %s", s.path, err, s.repairHint)
	}
	s.content, s.entries = content, entries
	return entries, nil
}

// update locks the store and calls edit with a shallow copy of the entries. If edit succeeds, the copy replaces the
// entries, and is written durably if the store has a file.
func (s *store[M, T]) update(ctx context.Context, edit func(entries M) error) error {
	unlock, err := s.lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	old, err := s.read()
	if err != nil {
		return err
	}
	entries := make(M, len(old)+1)
	maps.Copy(entries, old)
	if err := edit(entries); err != nil {
		return err
	}

	var content []byte
	if s.path != "" {
		atomicfile.RemoveUnfinished(s.path) // safe, because the lock excludes other writers
		content, err = encodeEntries(entries)
		if err != nil {
			return stateWriteError(err)
		}
		if err := secret.WriteFile(s.path, content); err != nil {
			return stateWriteError(err)
		}
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.content, s.entries = content, entries
	return nil
}

func stateWriteError(err error) error {
	return refuse(http.StatusInternalServerError,
		"the request was not carried out, because the agent cannot write its state: %v: "+
			"check the directory's free space and permissions, and try again", err)
}

var errBusy = refuse(http.StatusServiceUnavailable,
	"the request was not carried out, because another request has locked the agent's state: try again")

// lock excludes updates by other goroutines and processes. It returns errBusy if lockTimeout passes or ctx is done.
func (s *store[M, T]) lock(ctx context.Context) (unlock func(), err error) {
	ctx, cancel := context.WithTimeout(ctx, lockTimeout)
	defer cancel()
	select {
	case s.semaphore <- struct{}{}:
	case <-ctx.Done():
		return nil, errBusy
	}
	if s.path == "" {
		return func() { <-s.semaphore }, nil
	}

	// Lock a separate file, because each update replaces the data file by renaming.
	file, err := awaitLock(ctx, s.path+".lock")
	if err != nil {
		<-s.semaphore
		return nil, err
	}
	return func() { file.Close(); <-s.semaphore }, nil
}

// awaitLock polls until it has locked the file at path, or ctx is done. Closing the file releases the lock.
func awaitLock(ctx context.Context, path string) (*os.File, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, stateWriteError(err)
	}
	for {
		file, err := tryLock(path)
		if err != nil {
			return nil, stateWriteError(err)
		}
		if file != nil { // nil means that the file is locked already
			return file, nil
		}
		select {
		case <-time.After(lockRetryDelay):
		case <-ctx.Done():
			return nil, errBusy
		}
	}
}

func encodeEntries(entries any) ([]byte, error) {
	encoded, err := json.Marshal(entries)
	if err != nil {
		return nil, err
	}
	content, err := json.Marshal(storeFile{Format: storeFormat, SHA256: hashOf(string(encoded)), Entries: encoded})
	return append(content, '\n'), err
}

var errStoreDamaged = errors.New("the file is damaged")

// decodeEntries parses a [storeFile], verifies its format and checksum, and returns its entries.
func decodeEntries[M any](content []byte) (entries M, err error) {
	var file storeFile
	parseErr := json.Unmarshal(content, &file)
	if parseErr == nil && file.Format > storeFormat {
		return entries, fmt.Errorf("the file has format %d, but this release supports only format %d, "+
			"so a newer release wrote it",
			file.Format, storeFormat)
	}
	// Invalid JSON leaves file empty, so it fails this check too.
	if file.Format != storeFormat || file.SHA256 != hashOf(string(file.Entries)) {
		return entries, errStoreDamaged
	}
	decoder := json.NewDecoder(bytes.NewReader(file.Entries))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&entries); err != nil {
		return entries, errStoreDamaged
	}
	return entries, nil
}

// hashOf returns the SHA-256 digest of text in hexadecimal.
func hashOf(text string) string {
	sum := sha256.Sum256([]byte(text))
	return hex.EncodeToString(sum[:])
}
