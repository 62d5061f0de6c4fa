// Package clusterfile reads and writes the files that lie beside a cluster file, for nodectl and
// node/client. They are separate files because released builds refuse unknown fields in the cluster file.
package clusterfile

import (
	"encoding/json"
	"os"
	"slices"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
)

// format is the format number of the files.
const format = 1

// Write atomically replaces the file at clusterPath+suffix with a value in JSON. The file gets the mode,
// the ACL and, if possible, the owner of the cluster file, or 0600 if there is none yet.
func Write[T any](clusterPath, suffix string, value T) error {
	content, err := json.MarshalIndent(value, "", "  ")
	if err != nil {
		return err
	}
	file, err := atomicfile.Create(sidecarPath(clusterPath, suffix), atomicfile.Options{Mode: 0o600, ReferencePath: clusterPath})
	if err != nil {
		return err
	}
	defer file.Discard()
	if _, err := file.Write(append(content, '\n')); err != nil {
		return err
	}
	return file.Commit()
}

// sidecarPath returns the path of a file that belongs to a cluster file. For a link it lies beside the target, so that all
// who see a new member also see that it is not accepted. A file that already lies beside the link stays in use.
func sidecarPath(clusterPath, suffix string) string {
	target, err := atomicfile.Resolve(clusterPath)
	if _, statErr := os.Lstat(clusterPath + suffix); err != nil || statErr == nil {
		return clusterPath + suffix
	}
	return target + suffix
}

// ContainsMember reports whether a list has a member with the ID and the key of m.
func ContainsMember(list []api.Endpoint, m api.Endpoint) bool {
	return slices.ContainsFunc(list, func(o api.Endpoint) bool { return o.ID == m.ID && o.Fingerprint == m.Fingerprint })
}

// ContainsID reports whether a list has a member with the given ID, whatever its key.
func ContainsID(list []api.Endpoint, id string) bool {
	return slices.ContainsFunc(list, func(m api.Endpoint) bool { return m.ID == id })
}

// SubtractMembers returns the members of a list that others does not have.
func SubtractMembers(list, others []api.Endpoint) []api.Endpoint {
	return slices.DeleteFunc(slices.Clone(list), func(m api.Endpoint) bool { return ContainsMember(others, m) })
}
