package local

import (
	"encoding/hex"
	"path"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// A split member has run with another state than the cluster's, and may therefore have keys that the cluster does not.
// It has either diverged, or was still running after a recovery declared it lost. Its keys can be imported only until
// the DKEK is replaced.

// splitMembersDir is the subdirectory of the data directory that has an empty file for each split member, named after
// the member's ID.
const splitMembersDir = "split"

// RecordSplitMember records on disk that a member is split. It is idempotent.
func (n *Node) RecordSplitMember(id dkek.NodeID) error {
	name := path.Join(splitMembersDir, id.String())
	if _, err := n.Files().Read(name); err == nil {
		return nil
	}
	return n.Files().Write(name, nil)
}

// UnresolvedSplitMembers returns the recorded split members for which [MayHoldUnsavedKeys] is true in view.
func (n *Node) UnresolvedSplitMembers(view *fsm.View) (ids []dkek.NodeID, _ error) {
	names, err := n.Files().List(splitMembersDir)
	for _, name := range names {
		id, err := hex.DecodeString(path.Base(name))
		if err == nil && len(id) == len(dkek.NodeID{}) && MayHoldUnsavedKeys(view, dkek.NodeID(id)) {
			ids = append(ids, dkek.NodeID(id))
		}
	}
	return ids, err
}

// MayHoldUnsavedKeys reports whether a split member is still a member, or has a device whose fate no operator has
// recorded.
func MayHoldUnsavedKeys(view *fsm.View, id dkek.NodeID) bool {
	for d := range view.FormerDevices() {
		if d.Node == id && d.Open > 0 && d.Kept == "" {
			return true
		}
	}
	_, isMember := view.Member(id)
	return isMember
}
