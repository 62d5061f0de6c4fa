package clusterfile

import "fmt"

// FormerPath returns the path under which a rebuild preserves the old cluster file that was at path.
// cluster is the ID of the old cluster.
func FormerPath(path, cluster string) string { return fmt.Sprintf("%s.former-%.8s", path, cluster) }
