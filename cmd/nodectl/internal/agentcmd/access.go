package agentcmd

import (
	"os"
	"path/filepath"
	"syscall"
)

// Permission bits of a file's mode.
const groupWrite, groupExecute, otherExecute os.FileMode = 0o020, 0o010, 0o001

// findInaccessible checks whether other users who belong to group can enter or execute path. It returns the file or
// directory on which they have no execute permission, which is path or an ancestor, or "" if there is none.
//
// It checks the path both as specified and with symbolic links resolved. It inspects only mode bits, so an ACL or
// another group may still grant access.
func findInaccessible(path string, group int) string {
	resolved, _ := filepath.EvalSymlinks(path)
	for _, current := range []string{path, resolved} {
		for ; current != filepath.Dir(current); current = filepath.Dir(current) {
			info, err := os.Stat(current)
			if err != nil {
				continue
			}
			needed := otherExecute
			if groupOf(info) == group {
				needed = groupExecute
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
	if info, err := os.Stat(path); err == nil && info.Mode()&groupWrite != 0 {
		return groupOf(info)
	}
	return noGroup
}
