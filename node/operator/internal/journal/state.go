package journal

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// stateFile is the name of the snapshot that the author of a restore sends to the nodes. Once one node has switched to
// it, that node's evidence is gone, so the state could not be computed again. With this prefix, a search for
// backups does not mistake the file for a compressed one.
const stateFile = ".keycustodian-state"

// StoreState durably stores the snapshot of a restored state.
func (j Journal) StoreState(snapshot io.WriterTo) error {
	path := filepath.Join(j.dir, stateFile)
	if j.memory != nil {
		var content bytes.Buffer
		_, err := snapshot.WriteTo(&content)
		j.memory[path] = content.Bytes()
		return err
	}
	if err := j.CreateDir(); err != nil {
		return err
	}
	file, err := atomicfile.Create(path, atomicfile.Options{Mode: 0o600})
	if err != nil {
		return err
	}
	defer file.Discard()
	buffered := bufio.NewWriter(file)
	if _, err := snapshot.WriteTo(buffered); err != nil {
		return err
	}
	if err := buffered.Flush(); err != nil {
		return err
	}
	if err := file.Commit(); err != nil {
		return err
	}
	return atomicfile.SyncDir(j.dir)
}

// State returns the snapshot that [Journal.StoreState] has stored. It can be written repeatedly and concurrently.
func (j Journal) State() io.WriterTo { return storedState{j} }

type storedState struct{ Journal }

func (s storedState) WriteTo(w io.Writer) (int64, error) {
	path := filepath.Join(s.dir, stateFile)
	if s.memory != nil {
		return bytes.NewReader(s.memory[path]).WriteTo(w)
	}
	file, err := os.Open(path)
	if err != nil {
		return 0, fmt.Errorf("cannot read the restored state from the journal: %w", err)
	}
	defer file.Close()
	return io.Copy(w, file)
}

// RemoveState removes the snapshot, if there is one.
func (j Journal) RemoveState() error {
	path := filepath.Join(j.dir, stateFile)
	if j.memory != nil {
		delete(j.memory, path)
		return nil
	}
	if err := os.Remove(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
