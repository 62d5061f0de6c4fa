// Package journal keeps what one person has decided and signed for each plan, beside the cluster file.
package journal

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
)

// Store has the journals that lie beside one cluster file.
type Store struct {
	dir    string
	memory map[string][]byte // by path; nil if the records are on disk
}

// Open returns the journals of a cluster file. If that has no path, they are in memory.
func Open(clusterFile string) Store {
	if clusterFile == "" {
		return Store{memory: map[string][]byte{}}
	}
	return Store{dir: clusterFile + ".plans"}
}

// Journal returns the journal of the person with the fingerprint own, for the plan with this ID.
func (s Store) Journal(fingerprint, id string) Journal {
	return Journal{dir: filepath.Join(s.dir, fingerprint[:16], id), memory: s.memory}
}

// Plans returns the plans in the caller's journal whose IDs begin with prefix.
func (s Store) Plans(fingerprint, prefix string) (map[string]api.PostedPlan, error) {
	root, ids := s.Journal(fingerprint, ""), map[string]bool{} // root is the folder above the person's journals
	for path := range root.memory {
		ids[filepath.Base(filepath.Dir(path))] = true
	}
	if root.memory == nil {
		entries, err := os.ReadDir(root.dir)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		for _, entry := range entries {
			ids[entry.Name()] = entry.IsDir()
		}
	}
	plans := map[string]api.PostedPlan{}
	for id, isDir := range ids {
		if !isDir || !strings.HasPrefix(id, prefix) {
			continue
		}
		if posted, err := Read[api.PostedPlan](s.Journal(fingerprint, id), RecordPlan); err != nil {
			return nil, err
		} else if posted.ID == id {
			plans[id] = posted
		}
	}
	return plans, nil
}

// Journal is what one person has decided and signed for one plan. Each record is a file that is replaced atomically,
// and read again at each use, since the person may run two programs.
type Journal struct {
	dir    string
	memory map[string][]byte // by path; nil if the records are on disk
}

// CreateDir makes the folder of a journal that has no record of a plan.
func (j Journal) CreateDir() error {
	if j.memory != nil {
		return nil
	}
	return localfile.MkdirAll(j.dir)
}

// The names of the records. Each signed step also has one: see SignedStep.
const (
	RecordPlan     = "plan"      // api.PostedPlan
	RecordApproval = "approval"  // api.PlanReport
	RecordCancel   = "cancelled" // api.PlanReport
	RecordDone     = "done"      // the number of steps at the start of the plan that are done
	RecordCluster  = "cluster"   // the ID of the cluster that the plan has created
	RecordKCV      = "kcv"       // the check value of the DKEK that the plan has generated
)

// SignedStep is the last ceremony that the person has agreed to sign for a step.
type SignedStep struct {
	Ceremony string `json:"ceremony"`
	Hash     string `json:"hash"`
}

// StepRecordName returns the name of the SignedStep of the step with this index.
func StepRecordName(index int) string { return fmt.Sprintf("step-%d", index+1) }

// RenamedTokenRecordName returns the name of the record that is true once the plan has removed the token which the step
// with this index adds under another name.
func RenamedTokenRecordName(index int) string { return fmt.Sprintf("rename-%d", index+1) }

// Read returns the zero value if there is no such record.
func Read[T any](j Journal, name string) (value T, err error) {
	path := filepath.Join(j.dir, name)
	content, found := j.memory[path]
	if j.memory == nil {
		content, err = os.ReadFile(path)
		found = !errors.Is(err, fs.ErrNotExist)
	}
	if !found {
		return value, nil
	} else if err == nil {
		err = json.Unmarshal(content, &value)
	}
	if err != nil {
		return value, hints.Wrap("if it is damaged, remove the folder "+j.dir+" and review the plan again",
			fmt.Errorf("cannot read the journal record %s: %w", path, err))
	}
	return value, nil
}

// Write returns when the record is on disk.
func Write[T any](j Journal, name string, value T) (err error) {
	path := filepath.Join(j.dir, name)
	if j.memory != nil {
		j.memory[path], err = json.Marshal(value)
		return err
	}
	if name == RecordPlan { // a plan's first record
		err = localfile.MkdirAll(j.dir)
	}
	if err == nil {
		err = clusterfile.Write(path, "", value)
	}
	if err == nil {
		err = atomicfile.SyncDir(j.dir)
	}
	if err != nil {
		return hints.Wrap("keep the cluster file in a folder that you can write to, with free space",
			fmt.Errorf("cannot write the journal of the plan: %w", err))
	}
	return nil
}

// CompareAndSwap writes next if the record is still old, and returns an error if it is neither.
func CompareAndSwap[T comparable](j Journal, name string, old, next T) error {
	busy := false // another program has the lock
	if j.memory == nil {
		var unlock func()
		unlock, busy = clusterfile.TryLock(filepath.Join(j.dir, name))
		defer unlock()
	}
	switch current, err := Read[T](j, name); {
	case err != nil:
		return err
	case current == next: // nothing to write, so the lock is not needed
		return nil
	case current != old:
		return fmt.Errorf("your journal has %v as the plan's %s, not %v", current, name, next)
	case busy:
		return hints.Wrap("end your other program that follows this plan, and give the same command again",
			fmt.Errorf("the journal %s is locked", j.dir))
	}
	return Write(j, name, next)
}
