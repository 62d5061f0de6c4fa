package clusterfile

import (
	"encoding/json"
	"fmt"
	"os"
	"strconv"

	"github.com/keycustodian/keycustodian/node/api"
)

// FormerPath returns the path under which a rebuild has preserved the old cluster file that was at path.
// cluster is the ID of the old cluster.
func FormerPath(path, cluster string) string { return fmt.Sprintf("%s.former-%.8s", path, cluster) }

// RetainIfSuperseded copies the cluster file at path, whose content is stored, to FILE.former-ID-INCARNATION if next,
// which is about to replace stored, is from a later incarnation. The copy stays usable with the members that a restore
// has declared lost. It does nothing unless path is a regular file. The caller must hold the file's lock.
func RetainIfSuperseded(path string, stored, next api.Cluster) error {
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() || next.Incarnation <= max(stored.Incarnation, 1) {
		return nil
	}
	content, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	suffix := FormerPath("", stored.ID) + "-" + strconv.FormatUint(stored.Incarnation, 10)
	return Write(path, suffix, json.RawMessage(content))
}
