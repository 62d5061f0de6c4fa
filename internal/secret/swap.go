package secret

import (
	"io/fs"
	"path"
	"strings"
)

// CanBeSwapped reports whether Linux may write this process's memory to swap. That is the case if a swap area is
// active, and neither the process's cgroup nor an ancestor forbids swapping, which requires cgroup v2. root is the root
// of the file system. On other systems, the result is false.
//
// A [Bytes] is locked in memory, but the keys that Go's cryptographic packages use are on the heap.
func CanBeSwapped(root fs.FS) bool {
	readLines := func(name string) []string {
		content, _ := fs.ReadFile(root, name) // a kernel without the feature has no such file
		return strings.Split(strings.TrimSpace(string(content)), "\n")
	}
	if swapAreas := readLines("proc/swaps")[1:]; len(swapAreas) == 0 { // the first line is a header
		return false
	}
	for _, line := range readLines("proc/self/cgroup") {
		group, isV2 := strings.CutPrefix(line, "0::/")
		if !isV2 {
			continue
		}
		for dir := path.Join("sys/fs/cgroup", group); strings.HasPrefix(dir, "sys/fs/cgroup"); dir = path.Dir(dir) {
			if readLines(path.Join(dir, "memory.swap.max"))[0] == "0" {
				return false
			}
		}
	}
	return true
}
