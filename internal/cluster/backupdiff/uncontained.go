package backupdiff

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// A State is the whole content of a backup file.
type State struct {
	Path string
	View *fsm.View
}

// LoadUncontained returns the states of those files that belong to the cluster of base, and whose history neither base
// nor an earlier result contains. These are the evidence for [fsm.Merge], and normally there are none. files must be
// sorted newest first. It returns an error for each file that it cannot read.
func LoadUncontained(ctx context.Context, base *fsm.BackupSummary, files []File) (states []State, unreadable []error) {
	known := []*fsm.BackupSummary{base}
	for _, file := range OfClusters(files, base.Cluster) {
		if file.Hash == base.Hash {
			continue
		}
		summary, err := readFile(ctx, file.Path, fsm.VerifyBackup)
		if err != nil {
			unreadable = append(unreadable, &readError{File: file, err: err})
			continue
		}
		// Only the same signer's file replaces another, so that a member cannot hide the others' behind a forged one.
		replacesFile := func(s *fsm.BackupSummary) bool {
			return (s == base || s.Node == summary.Node) && containsHistory(s, summary)
		}
		if slices.ContainsFunc(known, replacesFile) {
			continue
		}
		state, err := Load(ctx, file.Path)
		if err != nil {
			unreadable = append(unreadable, &readError{File: file, err: errors.Unwrap(err)})
			continue
		}
		known, states = append(known, summary), append(states, state)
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
