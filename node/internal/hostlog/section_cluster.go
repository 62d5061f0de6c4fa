package hostlog

import (
	"io"

	"github.com/keycustodian/keycustodian/dkek"
)

// SectionCluster returns the ID of the cluster in a section, the part of a host program's snapshot that
// [Replica.Snapshot] wrote. The ID is zero if the section has no cluster.
//
// It returns an error if the section is damaged, or has a state or entries that this build cannot apply.
// In the latter case, the ID is also returned if it could be read.
func SectionCluster(section io.Reader) (dkek.ClusterID, error) {
	r := NewReplica()
	if err := r.Restore(section); err != nil {
		return dkek.ClusterID{}, err
	}
	// Restore accepts data from a newer build, so that a host can continue. It records that failure in applyErr.
	if cluster, ok := r.state.Machine.State().Cluster(); ok {
		return cluster.ID, r.applyErr
	}
	return dkek.ClusterID{}, r.applyErr
}
