// Package clusterfile manages the sidecar files of a cluster file, for nodectl and node/client. Its API may change in
// any release.
//
// A cluster file is a caller's list of the members' addresses and fingerprints. Its sidecar files record which members
// an operator has accepted ([ReadAccepted]) and which membership changes await confirmation ([Pending]). They are
// separate files because released builds reject unknown fields in the cluster file.
package clusterfile

import (
	"encoding/json"
	"os"
	"slices"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
)

// format is the format version of the sidecar files.
const format = 1

// Write atomically replaces the file at clusterPath+suffix with a value in JSON. The file gets the mode,
// the ACL and, if possible, the owner of the cluster file, or 0600 if there is none yet.
func Write[T any](clusterPath, suffix string, value T) error {
	content, err := json.MarshalIndent(value, "", "  ")
	if err != nil {
		return err
	}
	file, err := atomicfile.Create(sidecarPath(clusterPath, suffix),
		atomicfile.Options{Mode: 0o600, ReferencePath: clusterPath})
	if err != nil {
		return err
	}
	defer file.Discard()
	if _, err := file.Write(append(content, '\n')); err != nil {
		return err
	}
	return file.Commit()
}

// sidecarPath returns the path of a cluster file's sidecar file. If clusterPath is a symbolic link, the sidecar is
// next to the link's target, so that every user who sees a new member also sees that it is not accepted. A sidecar
// that already exists next to the link takes precedence.
func sidecarPath(clusterPath, suffix string) string {
	target, err := atomicfile.Resolve(clusterPath)
	if _, statErr := os.Lstat(clusterPath + suffix); err != nil || statErr == nil {
		return clusterPath + suffix
	}
	return target + suffix
}

// ContainsMember reports whether list contains a member with the same ID and key as m.
func ContainsMember(list []api.Endpoint, m api.Endpoint) bool {
	return slices.ContainsFunc(list, func(o api.Endpoint) bool {
		return o.ID == m.ID && o.Fingerprint == m.Fingerprint
	})
}

// ContainsID reports whether list contains a member with the given ID, regardless of its key.
func ContainsID(list []api.Endpoint, id string) bool {
	return slices.ContainsFunc(list, func(m api.Endpoint) bool { return m.ID == id })
}

// SubtractMembers returns the members of list that are not in others, compared by ID and key.
func SubtractMembers(list, others []api.Endpoint) []api.Endpoint {
	return slices.DeleteFunc(slices.Clone(list), func(m api.Endpoint) bool { return ContainsMember(others, m) })
}
