package usage

import (
	"os"
	"path/filepath"
	"regexp"
)

// manualPath matches the relative path of a page or of an example for another program, such as docs/tasks/keys.md, and
// the character before it. It does not match the end of a longer path, or the examples that a user may pass to nodectl.
var manualPath = regexp.MustCompile(`(^|[ (])(docs/[a-z0-9/-]+\.(?:md|conf))\b`)

// ResolveManualPaths replaces the relative paths of pages and examples in a message with their installed paths.
//
// Messages name these files as they are in the source tree, because their location depends on the package, and the
// message may come from a node on another machine. A path stays unchanged if the file is not installed with this
// program.
func ResolveManualPaths(message string) string {
	if !manualPath.MatchString(message) {
		return message
	}
	program, err := os.Executable()
	if err != nil {
		return message
	}
	prefix := filepath.Dir(filepath.Dir(program)) // /usr for a package, and /usr/local for the archive
	return manualPath.ReplaceAllStringFunc(message, func(match string) string {
		parts := manualPath.FindStringSubmatch(match)
		for _, packageName := range []string{"keycustodian", "keycustodian-hardware"} {
			installed := filepath.Join(prefix, "share/doc", packageName, parts[2])
			if _, err := os.Stat(installed); err == nil {
				return parts[1] + installed
			}
		}
		return match
	})
}
