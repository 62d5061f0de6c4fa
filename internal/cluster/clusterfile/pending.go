package clusterfile

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
)

const pendingSuffix = ".pending"

// Pending holds the membership changes that await confirmation.
type Pending struct {
	// Unconfirmed lists the members that too few other members have reported. A client sends requests to them, but
	// does not count their member lists as confirmation. An operator's command may also have added them to the
	// cluster file.
	Unconfirmed []api.Endpoint `json:"unconfirmed,omitempty"`
	// Dropped lists the members that were removed from a cluster file with pinned operators because other members
	// confirmed their removal. Clients no longer connect to them, but an operator signs nothing without them until
	// nodectl cluster refresh has been run.
	Dropped []api.Endpoint `json:"dropped,omitempty"`
	// Announced is the version of the member list (see api.HeaderMembers) for which the members were last queried.
	Announced string `json:"announced,omitempty"`
}

type pendingFile struct {
	Format  int    `json:"format"`
	Cluster string `json:"cluster"`
	List    string `json:"list"` // the version of the list in the cluster file
	Pending
}

// ReadPending returns the pending changes for the cluster file at path, whose content is cluster.
func ReadPending(path string, cluster api.Cluster) (Pending, error) {
	content, err := os.ReadFile(sidecarPath(path, pendingSuffix))
	if errors.Is(err, fs.ErrNotExist) {
		return Pending{}, nil
	}
	if err != nil {
		return Pending{}, err
	}
	var file pendingFile
	switch {
	case textfile.JSON(content, &file, true /* strict */) != nil || file.Format != format:
		return Pending{}, fmt.Errorf("%s is damaged: nodectl cluster refresh removes it",
			sidecarPath(path, pendingSuffix))
	case file.Cluster != cluster.ID:
		return Pending{}, nil
	case file.List != cluster.Version(): // somebody has replaced the cluster file, perhaps to get rid of a stolen key
		return Pending{Dropped: file.Dropped}, nil
	}
	return file.Pending, nil
}

// Write stores p for the cluster file at path, and must be called before cluster is written to that file. If p is
// empty, Write removes the sidecar file. A failure to replace or remove the file, as in a read-only directory, is
// ignored if the stored state already matches p.
func (p Pending) Write(path string, cluster api.Cluster) error {
	if err := p.replace(path, cluster); err != nil && !p.isStored(path, cluster) {
		return err
	}
	return nil
}

// isStored reports whether ReadPending returns p. It ignores a leftover Announced, which names no member.
func (p Pending) isStored(path string, cluster api.Cluster) bool {
	stored, err := ReadPending(path, cluster)
	return err == nil && (p.Announced == "" || p.Announced == stored.Announced) &&
		slices.Equal(p.Unconfirmed, stored.Unconfirmed) && slices.Equal(p.Dropped, stored.Dropped)
}

func (p Pending) replace(path string, cluster api.Cluster) error {
	if len(p.Unconfirmed) > 0 || len(p.Dropped) > 0 || p.Announced != "" {
		return Write(path, pendingSuffix, pendingFile{format, cluster.ID, cluster.Version(), p})
	}
	return os.Remove(sidecarPath(path, pendingSuffix))
}
