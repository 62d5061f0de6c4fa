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

// Pending has the changes of members that still lack a confirmation.
type Pending struct {
	// Unconfirmed are members that too few others have named. A client asks them, but their lists of
	// members confirm nothing. An operator's command may have put them into the cluster file too.
	Unconfirmed []api.Endpoint `json:"unconfirmed,omitempty"`
	// Dropped are members that were taken out of a file with operators because other members confirmed their
	// removal. Nobody connects to them, but an operator signs nothing without them until nodectl cluster refresh.
	Dropped []api.Endpoint `json:"dropped,omitempty"`
	// Announced is the value of api.HeaderMembers for which the members were last asked.
	Announced string `json:"announced,omitempty"`
}

type pendingFile struct {
	Format  int    `json:"format"`
	Cluster string `json:"cluster"`
	List    string `json:"list"` // the version of the list in the cluster file
	Pending
}

// ReadPending returns what is pending for the cluster file at path, whose content is cluster.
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
	case textfile.JSON(content, &file, true) != nil || file.Format != format:
		return Pending{}, fmt.Errorf("%s is damaged: nodectl cluster refresh removes it", sidecarPath(path, pendingSuffix))
	case file.Cluster != cluster.ID:
		return Pending{}, nil
	case file.List != cluster.Version(): // somebody has replaced the cluster file, perhaps to get rid of a stolen key
		return Pending{Dropped: file.Dropped}, nil
	}
	return file.Pending, nil
}

// Write stores p for the cluster file at path, before that gets cluster as its content. If nothing is
// pending, there is no file. A file that cannot be replaced or removed, as in a read-only folder, is no error
// if it already reads as p.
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
