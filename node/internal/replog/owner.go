package replog

import (
	"fmt"
	"path/filepath"

	"github.com/hashicorp/raft"
)

// This file prevents a node from starting with Raft stores that were copied from another node or
// cluster. The node would mistake the vote in those stores for one that it had cast itself, and would
// treat their entries as commands that its own cluster had agreed on.

// keyOwner is the key under which Raft's stable store records the owner of the stores. The value is
// the node ID and the cluster ID, in hexadecimal and separated by a space.
const keyOwner = "Owner"

// A ForeignLogError prevents a node from using a log or snapshot that belongs to another node or
// cluster.
type ForeignLogError struct {
	Path  string // the directory of the stores, or a description such as "a snapshot"
	Owner string // a description of the owner recorded in the log or snapshot
	Self  string // a description of this node
}

func (e *ForeignLogError) Error() string {
	return fmt.Sprintf("node: %s belongs to %s, but this is %s, "+
		"so it came from another data directory; put this node's own files back if you have them",
		e.Path, e.Owner, e.Self)
}

// checkOrRecordOwner returns a [ForeignLogError] unless the stores belong to this node and cluster.
// It also checks that the newest snapshot belongs to this cluster.
//
// hasState is the result of [raftStores.hasState]. If the stores have neither state nor an owner,
// they are new, and this node is recorded as their owner.
func (c *RaftConfig) checkOrRecordOwner(stores *raftStores, hasState bool) error {
	self := c.ID + " " + c.ClusterID
	owner, err := stores.stable.Get([]byte(keyOwner))
	// Raft's stores have no common error value for a missing key. Raft itself also compares the text.
	hasNoOwner := err != nil && err.Error() == "not found"
	switch {
	case err != nil && !hasNoOwner:
		return fmt.Errorf("node: open log: %w", err)
	case hasNoOwner && !hasState:
		if err := stores.stable.Set([]byte(keyOwner), []byte(self)); err != nil {
			return fmt.Errorf("node: open log: %w: %w", ErrDisk, err)
		}
		return nil
	case hasNoOwner:
		return &ForeignLogError{Path: c.Dir, Owner: "an unknown node", Self: describeOwner(self)}
	case string(owner) != self:
		return &ForeignLogError{Path: c.Dir, Owner: describeOwner(string(owner)), Self: describeOwner(self)}
	}
	return c.checkSnapshotCluster(stores.snapshots)
}

// checkSnapshotCluster returns an error if the newest snapshot belongs to another cluster. It must
// run before [reconcileLogWithSnapshot], which would delete log entries that conflict with such a
// snapshot.
func (c *RaftConfig) checkSnapshotCluster(snapshots *snapshotStore) error {
	list, err := snapshots.List()
	if err != nil || len(list) == 0 {
		return err
	}
	_, content, err := snapshots.Open(list[0].ID)
	if err != nil {
		return &DamagedLogError{Path: filepath.Join(c.Dir, "snapshots", list[0].ID), Cause: err}
	}
	defer content.Close()
	return c.Machine.CheckSnapshotCluster(content)
}

// describeOwner formats a value of keyOwner for an error message. The value may be damaged, so its
// length is limited. A valid ID has 32 digits.
func describeOwner(owner string) string {
	var node, cluster string
	if n, _ := fmt.Sscan(owner, &node, &cluster); n == 0 {
		return fmt.Sprintf("%.80q", owner)
	}
	return fmt.Sprintf("node %.32s of cluster %.32s", node, cluster)
}

// hasState reports whether Raft has used the stores before, that is, whether they contain a term, a
// log entry or a snapshot.
func (s *raftStores) hasState() (bool, error) {
	exists, err := raft.HasExistingState(s.log, s.stable, s.snapshots)
	if err != nil {
		return false, fmt.Errorf("node: open log: %w", err)
	}
	return exists, nil
}
