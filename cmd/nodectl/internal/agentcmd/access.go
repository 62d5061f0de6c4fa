package agentcmd

import (
	"os"
	"path/filepath"
	"syscall"
)

// findInaccessible returns the file at path, or a folder above it, that other users may not run or enter, even if
// they are in the group; or "". It reads only modes, so an ACL or a further group may still let them in.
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
