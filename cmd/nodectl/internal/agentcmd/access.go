package agentcmd

import (
	"os"
	"path/filepath"
	"syscall"
)

// findInaccessible returns path, or a directory above it, if another user who belongs to group has no execute
// permission on it. It checks the path both as given and with symbolic links resolved, and returns "" if all is
// accessible. It inspects only mode bits, so an ACL or another group may still grant access.
func findInaccessible(path string, group int) string {
	resolved, _ := filepath.EvalSymlinks(path)
	for _, current := range []string{path, resolved} {
		for ; current != filepath.Dir(current); current = filepath.Dir(current) {
			info, err := os.Stat(current)
			if err != nil {
				continue
			}
			needed := os.FileMode(0o001)
			if groupOf(info) == group {
				needed = 0o010
			}
			if info.Mode()&needed == 0 {
				return current
			}
		}
	}
	return ""
}

func groupOf(info os.FileInfo) int { return int(info.Sys().(*syscall.Stat_t).Gid) }

// socketGroup returns the group that may open a socket, or noGroup.
func socketGroup(path string) int {
	if info, err := os.Stat(path); err == nil && info.Mode()&0o020 != 0 {
		return groupOf(info)
	}
	return noGroup
}
