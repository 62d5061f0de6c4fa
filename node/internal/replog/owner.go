package replog

import (
	"fmt"
	"path/filepath"

	"github.com/hashicorp/raft"
)

// keyOwner is the stable store's key for its owner: node ID, space, cluster ID, in hex.
const keyOwner = "Owner"

// ForeignLogError refuses a log or a snapshot of another node or cluster: it was put into this
// data folder from another one.
type ForeignLogError struct {
	Path  string // of the folder
	Owner string // the owner that is written in it
	Self  string // this node
}

func (e *ForeignLogError) Error() string {
	return fmt.Sprintf("node: start refused: %s belongs to %s, and this is %s: it came from another data folder; "+
		"put this node's own back, or remove this node from the cluster and join with an empty data folder", e.Path, e.Owner, e.Self)
}

// checkOrRecordOwner writes the owner into new stores, and refuses stores that belong to another node or
// cluster. Their votes were not this node's, and their entries would be taken for what this
// cluster agreed on.
func (c *RaftConfig) checkOrRecordOwner(stores *raftStores, hasState bool) error {
	self := c.ID + " " + c.ClusterID
	owner, err := stores.stable.Get([]byte(keyOwner))
	missing := err != nil && err.Error() == "not found" // the stores' own words
	switch {
	case err != nil && !missing:
		return fmt.Errorf("node: open log: %w", err)
	case missing && !hasState:
		if err := stores.stable.Set([]byte(keyOwner), []byte(self)); err != nil {
			return fmt.Errorf("node: open log: %w: %w", ErrDisk, err)
		}
		return nil
	case missing:
		return &ForeignLogError{Path: c.Dir, Owner: "an owner that is not named in it", Self: describeOwner(self)}
	case string(owner) != self:
		return &ForeignLogError{Path: c.Dir, Owner: describeOwner(string(owner)), Self: describeOwner(self)}
	}
	return c.checkSnapshotCluster(stores.snapshots)
}

// checkSnapshotCluster checks which cluster the newest snapshot belongs to. This comes before the log is
// made to agree with it.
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

func describeOwner(owner string) string {
	var node, cluster string
	if n, _ := fmt.Sscan(owner, &node, &cluster); n == 0 {
		return fmt.Sprintf("%.80q", owner)
	}
	return fmt.Sprintf("node %.32s of cluster %.32s", node, cluster)
}

func (s *raftStores) hasState() (bool, error) {
	has, err := raft.HasExistingState(s.log, s.stable, s.snapshots)
	if err != nil {
		return false, fmt.Errorf("node: open log: %w", err)
	}
	return has, nil
}
