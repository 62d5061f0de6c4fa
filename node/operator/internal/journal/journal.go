// Package journal records what a person has decided and signed for each plan. A plan is a signed list of steps that
// each approver reviews once.
//
// Start with [Open] and [Store.Journal], and access records with [Read], [Write] and [CompareAndSwap]. Each record is a
// JSON file next to the cluster file, at CLUSTERFILE.plans/PERSON/PLAN/RECORD. PERSON is the first 16 characters of
// the person's fingerprint.
package journal

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
)

// Store holds the journals that belong to one cluster file.
type Store struct {
	dir    string
	memory map[string][]byte // the records, indexed by path; nil if they are on disk
}

// Open returns the store for the cluster file at the given path. If the path is empty, the store is held in memory, and
// is not safe for concurrent use.
func Open(clusterFile string) Store {
	if clusterFile == "" {
		return Store{memory: map[string][]byte{}}
	}
	return Store{dir: clusterFile + ".plans"}
}

// Journal returns the journal of the person with the given fingerprint for the plan with the given ID.
func (s Store) Journal(fingerprint, id string) Journal {
	return Journal{dir: filepath.Join(s.dir, fingerprint[:16], id), memory: s.memory}
}

// Plans returns the plans in a person's journals whose IDs begin with prefix, indexed by ID.
func (s Store) Plans(fingerprint, prefix string) (map[string]api.PostedPlan, error) {
	root, isDirByID := s.Journal(fingerprint, ""), map[string]bool{} // root is the parent directory of the journals
	for path := range root.memory {
		isDirByID[filepath.Base(filepath.Dir(path))] = true
	}
	if root.memory == nil {
		entries, err := os.ReadDir(root.dir)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		for _, entry := range entries {
			isDirByID[entry.Name()] = entry.IsDir()
		}
	}

	plans := map[string]api.PostedPlan{}
	for id, isDir := range isDirByID {
		if !isDir || !strings.HasPrefix(id, prefix) {
			continue
		}
		if posted, err := Read[api.PostedPlan](s.Journal(fingerprint, id), RecordPlan); err != nil {
			return nil, err
		} else if posted.ID == id { // the ID is empty if the journal has no plan record
			plans[id] = posted
		}
	}
	return plans, nil
}

// Journal records what one person has decided and signed for one plan. Each record is a file that is replaced
// atomically. Records are not cached, because the person may run two programs at once.
type Journal struct {
	dir    string
	memory map[string][]byte // shared with the Store; nil if the records are on disk
}

// CreateDir creates the journal's directory. It is needed only for a journal that has no [RecordPlan], because writing
// that record creates the directory.
func (j Journal) CreateDir() error {
	if j.memory != nil {
		return nil
	}
	return localfile.MkdirAll(j.dir)
}

// These are the names of a journal's records. See also [StepRecordName] and [RenamedClientRecordName].
const (
	RecordPlan     = "plan"      // api.PostedPlan
	RecordApproval = "approval"  // api.PlanReport
	RecordCancel   = "cancelled" // api.PlanReport
	RecordDone     = "done"      // the number of consecutive completed steps, counted from the first
	RecordCluster  = "cluster"   // the ID of the cluster that the plan has created
	RecordKCV      = "kcv"       // the check value of the DKEK that the plan has generated
	RecordRestore  = "restore"   // api.SignedRestore, which the author of a restore sends to the nodes
)

// SignedStep is the last ceremony that the person has agreed to sign for a step.
type SignedStep struct {
	Ceremony string `json:"ceremony"`
	Hash     string `json:"hash"`
}

// StepRecordName returns the name of the [SignedStep] record for the step with the given zero-based index.
func StepRecordName(index int) string { return fmt.Sprintf("step-%d", index+1) }

// RenamedClientRecordName returns the name of a boolean record for the step with the given index, which adds a client
// under a new name. The record is true once the same plan has removed the client under its old name.
func RenamedClientRecordName(index int) string { return fmt.Sprintf("rename-%d", index+1) }

// Read decodes the named record. If the record does not exist, Read returns the zero value and no error.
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
		return value, hints.Wrap("if the file is damaged, remove the directory "+j.dir+" and review the plan again",
			fmt.Errorf("cannot read the journal record %s: %w", path, err))
	}
	return value, nil
}

// Write creates or replaces the named record. Unless the journal is in memory, it syncs the record to disk.
func Write[T any](j Journal, name string, value T) (err error) {
	if j.memory != nil {
		j.memory[filepath.Join(j.dir, name)], err = json.Marshal(value)
		return err
	}

	if err := j.writeFile(name, value); err != nil {
		return hints.Wrap("check that the directory of your cluster file is writable and has free space",
			fmt.Errorf("cannot write the journal of the plan: %w", err))
	}
	return nil
}

func (j Journal) writeFile(name string, value any) error {
	if name == RecordPlan { // a plan's first record
		if err := localfile.MkdirAll(j.dir); err != nil {
			return err
		}
	}
	if err := clusterfile.Write(filepath.Join(j.dir, name), "", value); err != nil { // no file name suffix
		return err
	}
	return atomicfile.SyncDir(j.dir)
}

// CompareAndSwap replaces the record's value old with next. It does nothing if the value is already next. Otherwise it
// fails if the value is not old, or if another program holds the record's lock.
func CompareAndSwap[T comparable](j Journal, name string, old, next T) error {
	busy := false // whether another program holds the lock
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
		return fmt.Errorf("your journal of this plan already records %v as %s, which conflicts with %v; "+
			"check with the other operators what has changed before you approve anything else",
			current, name, next)
	case busy:
		return hints.Wrap("stop your other process that is running this plan, then run this command again",
			fmt.Errorf("the journal %s is locked", j.dir))
	}
	return Write(j, name, next)
}
