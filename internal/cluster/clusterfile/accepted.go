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

// acceptedFile has the members that an operator has accepted. It lists these and not the new ones, so
// that a member is also new if a build has added it that does not know this file.
type acceptedFile struct {
	Format  int            `json:"format"`
	Cluster string         `json:"cluster"`
	Members []api.Endpoint `json:"members"`
}

// ReadAccepted returns the accepted members of the cluster file at path, whose content is cluster. Before the
// first new member, these are all of its members. If the list cannot be read, there are none.
func ReadAccepted(path string, cluster api.Cluster) []api.Endpoint {
	content, err := os.ReadFile(sidecarPath(path, acceptedSuffix))
	if errors.Is(err, fs.ErrNotExist) {
		return slices.Clone(cluster.Members)
	}
	var list acceptedFile
	if err != nil || textfile.JSON(content, &list, true) != nil || list.Format != format {
		return nil
	}
	if list.Cluster != cluster.ID { // left from a former cluster
		return slices.Clone(cluster.Members)
	}
	return list.Members
}

// WriteAccepted replaces the accepted members of the cluster file at path.
func WriteAccepted(path, clusterID string, members []api.Endpoint) error {
	return Write(path, acceptedSuffix, acceptedFile{format, clusterID, members})
}
