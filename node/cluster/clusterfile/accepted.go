package clusterfile

import (
	"errors"
	"io/fs"
	"os"
	"slices"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
)

const acceptedSuffix = ".accepted"

// acceptedFile is the content of FILE.accepted, a sidecar file next to the cluster file FILE. A new member can be added
// to a cluster file before the operator has accepted its fingerprint, so the sidecar lists the accepted members.
//
// Listing the unaccepted members instead would be unsafe: an older program that ignores the sidecar could add a
// member, which would then count as accepted.
type acceptedFile struct {
	Format  int            `json:"format"`
	Cluster string         `json:"cluster"`
	Members []api.Endpoint `json:"members"`
}

// ReadAccepted returns the accepted members for the cluster file at path, whose content is cluster. No list is stored
// until the first new member appears, so without a list for this cluster, all members count as accepted. If the list
// is unreadable or damaged, none do.
func ReadAccepted(path string, cluster api.Cluster) []api.Endpoint {
	content, err := os.ReadFile(sidecarPath(path, acceptedSuffix))
	if errors.Is(err, fs.ErrNotExist) {
		return slices.Clone(cluster.Members)
	}
	var list acceptedFile
	if err != nil || textfile.JSON(content, &list, true /* strict */) != nil || list.Format != format {
		return nil
	}
	if list.Cluster != cluster.ID { // the list is left over from a previous cluster
		return slices.Clone(cluster.Members)
	}
	return list.Members
}

// WriteAccepted replaces the accepted members of the cluster file at path.
func WriteAccepted(path, clusterID string, members []api.Endpoint) error {
	return Write(path, acceptedSuffix, acceptedFile{format, clusterID, members})
}
