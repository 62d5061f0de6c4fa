//go:build unix

package atomicfile

import (
	"io/fs"
	"syscall"
)

// OwnerOf returns the owner of a file. info must come from the operating system, not from a virtual [fs.FS].
func OwnerOf(info fs.FileInfo) Owner {
	stat := info.Sys().(*syscall.Stat_t)
	return Owner{int(stat.Uid), int(stat.Gid)}
}

// HardLinks returns the number of hard links to a file.
func HardLinks(info fs.FileInfo) int { return int(info.Sys().(*syscall.Stat_t).Nlink) }
