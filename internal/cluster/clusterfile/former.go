package clusterfile

import "fmt"

// FormerPath returns where a rebuild keeps the cluster file that was at path, and that describes the given cluster.
func FormerPath(path, cluster string) string { return fmt.Sprintf("%s.former-%.8s", path, cluster) }
