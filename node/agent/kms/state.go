package kms

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// stateFormat is the format version of a state file.
const stateFormat = 1

// state is the content of a state file. It records the active version, with which the plugin encrypts, so that a
// restarted plugin does not revert to an older one.
type state struct {
	Format int    `json:"format"`
	Key    string `json:"key"`
	version
}

// stateFiles returns the paths of the files that may record the active version. The first is for the plugin's key
// alone. The second belongs to the first key that is recorded in it, and is the only file that releases up to 0.6.0
// wrote.
func (p *plugin) stateFiles() []string {
	if p.config.State == "" {
		return nil
	}
	hash := sha256.Sum256([]byte(p.config.Key)) // a key's name may contain slashes
	return []string{fmt.Sprintf("%s.%x", p.config.State, hash[:16]), p.config.State}
}

// loadState activates the newest version that the state files record for the plugin's key.
func (p *plugin) loadState() error {
	for _, path := range p.stateFiles() {
		saved, err := readStateFile(path)
		if err != nil {
			return fmt.Errorf("kms: cannot read state file %s: %w", path, err)
		}
		if saved.Key == p.config.Key && saved.Number > p.active.Number {
			p.active = saved.version
		}
	}
	return nil
}

// readStateFile returns the content of a state file, or the zero state if the file does not exist.
func readStateFile(path string) (state, error) {
	content, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return state{}, nil
	}
	if err != nil {
		return state{}, err
	}
	var saved state
	if err := json.Unmarshal(content, &saved); err != nil {
		return state{}, err
	}
	if saved.Format != stateFormat {
		return state{}, fmt.Errorf("unsupported format %d: this program reads only format %d; "+
			"run the release that wrote the file",
			saved.Format, stateFormat)
	}
	return saved, nil
}

// saveState records v in the state files, if they are configured.
func (p *plugin) saveState(v version) error {
	if p.config.State == "" {
		return nil
	}
	if err := p.writeStateFiles(v); err != nil {
		return statusErrorf(unavailable, "cannot start using %s, because the plugin failed to write its state file: %v",
			custodian.Ref(p.config.Key, v.Number), err)
	}
	return nil
}

// writeStateFiles writes v to each state file, except one in which another plugin has recorded another key or a
// version that is at least as new. It locks the directory, so that no plugin writes between the check and the write.
func (p *plugin) writeStateFiles(v version) error {
	content, err := json.Marshal(state{stateFormat, p.config.Key, v})
	if err != nil {
		return err
	}
	unlock, busy := clusterfile.TryLock(p.config.State)
	defer unlock()
	if busy {
		return fmt.Errorf("another process has locked the directory of %s", p.config.State)
	}
	for _, path := range p.stateFiles() {
		saved, err := readStateFile(path)
		if err != nil {
			return fmt.Errorf("%s: %w", path, err)
		}
		isOtherKey := saved.Key != "" && saved.Key != p.config.Key
		if isOtherKey || saved.Number >= v.Number {
			continue
		}
		if err := secret.WriteFile(path, append(content, '\n')); err != nil {
			return err
		}
	}
	return nil
}
