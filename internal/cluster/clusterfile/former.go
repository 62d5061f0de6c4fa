package clusterfile

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

// FormerPath returns the path under which a rebuild preserves the old cluster file that was at path.
// cluster is the ID of the old cluster.
func FormerPath(path, cluster string) string { return fmt.Sprintf("%s.former-%.8s", path, cluster) }

// Retain copies the cluster file at path, whose content is stored, to FILE.former-ID-INCARNATION, and returns the
// path of the copy. The copy stays usable with the members that a recovery has declared lost. The caller holds the
// file's lock.
func Retain(path string, stored api.Cluster) (string, error) {
	content, err := os.ReadFile(path)
	if err != nil {
		return "", err
	}
	suffix := FormerPath("", stored.ID) + "-" + strconv.FormatUint(stored.Incarnation, 10)
	return sidecarPath(path, suffix), Write(path, suffix, json.RawMessage(content))
}

// RetainIfSuperseded calls [Retain] if next, which is about to replace stored, is from a later incarnation. It does
// nothing unless path is a regular file.
func RetainIfSuperseded(path string, stored, next api.Cluster) error {
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() || next.Incarnation <= max(stored.Incarnation, 1) {
		return nil
	}
	_, err = Retain(path, stored)
	return err
}

// LastRetained returns the path of the copy with the highest incarnation that [Retain] has made of the cluster file at
// path, whose content is stored. It ignores later incarnations than the file's own, and returns "" if there is no copy.
func LastRetained(path string, stored api.Cluster) (last string) {
	dir, prefix := filepath.Split(sidecarPath(path, FormerPath("", stored.ID)+"-"))
	entries, _ := os.ReadDir(filepath.Clean(dir))
	var highest uint64
	for _, entry := range entries {
		number, hasPrefix := strings.CutPrefix(entry.Name(), prefix)
		incarnation, err := strconv.ParseUint(number, 10, 64)
		if hasPrefix && err == nil && highest <= incarnation && incarnation <= stored.Incarnation {
			last, highest = dir+entry.Name(), incarnation
		}
	}
	return last
}
