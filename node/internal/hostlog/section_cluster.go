package hostlog

import (
	"io"

	"github.com/keycustodian/keycustodian/dkek"
)

// SectionCluster returns the ID of the cluster in a section of a host's snapshot, or zero if the section has no
// cluster. It returns an error if the section is damaged, or if a node of this build would stop after restoring it.
func SectionCluster(section io.Reader) (dkek.ClusterID, error) {
	r := NewReplica()
	if err := r.Restore(section); err != nil {
		return dkek.ClusterID{}, err
	}
	if cluster, ok := r.state.Machine.State().Cluster(); ok {
		return cluster.ID, r.applyErr
	}
	return dkek.ClusterID{}, r.applyErr
}
