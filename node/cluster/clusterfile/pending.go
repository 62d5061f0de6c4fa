package clusterfile

import (
	"errors"
	"io/fs"
	"os"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
)

const pendingSuffix = ".pending"

// Pending holds the membership changes that await confirmation. It is stored in FILE.pending, a sidecar file next to
// the cluster file FILE.
//
// A client learns of changes from the member lists that nodes report. One malicious node could report a false list,
// so a change is confirmed only when enough members have reported it.
type Pending struct {
	// Unconfirmed lists the members that too few other members have reported. A client sends requests to them, but
	// does not count their member lists as confirmation. An operator's command may also have added them to the
	// cluster file.
	Unconfirmed []api.Endpoint `json:"unconfirmed,omitempty"`
	// Dropped lists the members whose removal other members have confirmed, but the operator has not. It is used only
	// for a cluster file with pinned operators. Clients no longer connect to these members. However, a malicious leader
	// can remove honest members, so the checks before an operator signs still count them, until the operator runs
	// nodectl cluster refresh.
	Dropped []api.Endpoint `json:"dropped,omitempty"`
	// Announced is the version of the member list that last caused the client to query the members. Nodes announce
	// their version in the response header api.HeaderMembers.
	Announced string `json:"announced,omitempty"`
}

type pendingFile struct {
	Format      int    `json:"format"`
	Cluster     string `json:"cluster"`
	ListVersion string `json:"list"` // the version of the member list in the cluster file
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
	err = textfile.JSON(content, &file, true /* strict */)
	switch {
	case err != nil || file.Format != format:
		return Pending{}, cause.PendingFileDamaged.New("%s is damaged", sidecarPath(path, pendingSuffix))
	case file.Cluster != cluster.ID: // the sidecar is left over from a previous cluster
		return Pending{}, nil
	case file.ListVersion != cluster.Version():
		// The cluster file's member list has changed since the sidecar was written, perhaps to remove a member whose
		// key was stolen. Discard Unconfirmed, which may still list that member.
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

// isStored reports whether ReadPending returns p. If p.Announced is empty, the stored value of that field is ignored,
// because it adds or removes no member.
func (p Pending) isStored(path string, cluster api.Cluster) bool {
	stored, err := ReadPending(path, cluster)
	return err == nil && (p.Announced == "" || p.Announced == stored.Announced) &&
		slices.Equal(p.Unconfirmed, stored.Unconfirmed) && slices.Equal(p.Dropped, stored.Dropped)
}

// replace writes the sidecar file, or removes it if p is empty. Removing a missing file returns an error, which
// [Pending.Write] ignores because a missing file is read as an empty Pending.
func (p Pending) replace(path string, cluster api.Cluster) error {
	if len(p.Unconfirmed) > 0 || len(p.Dropped) > 0 || p.Announced != "" {
		return Write(path, pendingSuffix, pendingFile{format, cluster.ID, cluster.Version(), p})
	}
	return os.Remove(sidecarPath(path, pendingSuffix))
}
