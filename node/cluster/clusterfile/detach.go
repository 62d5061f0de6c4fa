package clusterfile

import (
	"crypto/rand"
	"errors"
	"io/fs"
	"os"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// DetachSymlink replaces the symbolic link at path with a private copy of the cluster file that it points to, and
// returns the link's target. It returns an error if path is not a symbolic link.
//
// It first copies the sidecar files, which lie next to the link's target and record how far each member is trusted
// (see [ReadAccepted] and [Pending]). Without them, every member of the copy would count as accepted by the operator
// and confirmed by other members, and the record of removed members would be lost.
func DetachSymlink(path string) (target string, err error) {
	if target, err = os.Readlink(path); err != nil {
		return "", err
	}
	for _, suffix := range []string{acceptedSuffix, pendingSuffix} {
		if err := copyPrivate(sidecarPath(path, suffix), path+suffix); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return "", err
		}
	}
	temporary := path + "." + rand.Text() // a write to path would follow the link
	defer os.Remove(temporary)
	if err := copyPrivate(path, temporary); err != nil {
		return "", err
	}
	return target, os.Rename(temporary, path)
}

func copyPrivate(from, to string) error {
	content, err := os.ReadFile(from)
	if err != nil {
		return err
	}
	return atomicfile.Write(to, content, 0o600)
}
