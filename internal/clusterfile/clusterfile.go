// Package clusterfile reads and writes the files that lie beside a cluster file, for nodectl and
// node/client. They are separate files because released builds refuse unknown fields in the cluster file.
package clusterfile

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
)

// format is the format number of the files.
const format = 1

// Write atomically replaces the file at clusterPath+suffix with a value in JSON. The file gets the mode
// and, if possible, the owner of the cluster file, or 0600 if there is none yet.
func Write[T any](clusterPath, suffix string, value T) error {
	content, err := json.MarshalIndent(value, "", "  ")
	if err != nil {
		return err
	}
	path := clusterPath + suffix
	beside, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".*.new")
	if err != nil {
		return err
	}
	defer os.Remove(beside.Name())
	if cluster, err := os.Stat(clusterPath); err == nil {
		copyOwner(beside, cluster)
		beside.Chmod(cluster.Mode().Perm()) // fails only on disks without modes
	}
	_, err = beside.Write(append(content, '\n'))
	if err = errors.Join(err, beside.Sync(), beside.Close()); err != nil {
		return err
	}
	return os.Rename(beside.Name(), path)
}

// Has reports whether a list has a member with the ID and the key of m.
func Has(list []api.Endpoint, m api.Endpoint) bool {
	return slices.ContainsFunc(list, func(o api.Endpoint) bool { return o.ID == m.ID && o.Fingerprint == m.Fingerprint })
}

// Without returns the members of a list that others does not have.
func Without(list, others []api.Endpoint) []api.Endpoint {
	return slices.DeleteFunc(slices.Clone(list), func(m api.Endpoint) bool { return Has(others, m) })
}
