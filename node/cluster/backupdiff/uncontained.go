package backupdiff

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// A State is the whole content of a backup file.
type State struct {
	Path string
	View *fsm.View
}

// hasRow reports whether s has the row of v, with the same key material.
func (s State) hasRow(v *fsm.Version) bool {
	own, ok := s.View.Version(v.Key, v.N)
	return ok && rowID(own) == rowID(v)
}

// LoadUncontained returns the states of those files that belong to the cluster of base, and whose history neither base
// nor an earlier result contains. These are the evidence for [fsm.Merge], and normally there are none. files must be
// sorted newest first. It returns an error for each file that it cannot read.
func LoadUncontained(ctx context.Context, base *fsm.BackupSummary, files []File) (states []State, unreadable []error) {
	summaries := map[State]*fsm.BackupSummary{}
	for _, file := range OfClusters(files, base.Cluster) {
		if file.Hash == base.Hash {
			continue
		}
		// A state cannot restrict a version that it does not have, even if a restore has settled the file's history.
		withAllRows := slices.Clone(states)
		summary, err := readFile(ctx, file.Path, func(r io.Reader) (*fsm.BackupSummary, error) {
			return fsm.ScanBackup(r, func(*fsm.Key) {}, func(v *fsm.Version) {
				withAllRows = slices.DeleteFunc(withAllRows, func(s State) bool { return !s.hasRow(v) })
			})
		})
		if err != nil {
			unreadable = append(unreadable, &readError{File: file, err: err})
			continue
		}
		// Only the same signer's file replaces another, so that a member cannot hide the others' behind a forged one.
		replacesFile := func(s State) bool {
			return summaries[s].Node == summary.Node && containsHistory(summaries[s], summary)
		}
		if containsHistory(base, summary) || slices.ContainsFunc(withAllRows, replacesFile) {
			continue
		}
		state, err := Load(ctx, file.Path)
		if err != nil {
			unreadable = append(unreadable, &readError{File: file, err: errors.Unwrap(err)})
			continue
		}
		summaries[state], states = summary, append(states, state)
	}
	return states, unreadable
}

// Load reads and verifies the signed backup at path.
func Load(ctx context.Context, path string) (State, error) {
	b, err := readFile(ctx, path, fsm.ReadBackup)
	if err != nil {
		return State{}, fmt.Errorf("%s: %w", path, err)
	}
	return State{path, b.Machine.State()}, nil
}

// containsHistory is the part of [fsm.View.Contains] that a summary can decide. Where the audit records do not reach
// from one incarnation to the other, it returns false, and leaves the decision to the merge.
func containsHistory(s, other *fsm.BackupSummary) bool {
	cluster, _ := s.State.Cluster()
	isEarlierIncarnation := other.Incarnation < s.Incarnation
	if isEarlierIncarnation && slices.Contains(cluster.Settled, other.State.Head()) {
		return true
	}
	ownHead, otherHead := s.State.Head(), other.State.Head()
	isEvicted := otherHead.Seq+uint64(s.State.Count(fsm.TableAudit)) <= ownHead.Seq
	if isEarlierIncarnation && isEvicted {
		return false
	}
	isEarlier := comparePositions(other.BackupStatement, s.BackupStatement) < 0
	return ownHead == otherHead || (isEarlier && !s.DivergesFrom(other))
}
