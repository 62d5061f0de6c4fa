// Package machine identifies the machine on which the program runs, so that a node can recognise a backup that is
// stored on a member's machine. An address cannot show that: a machine has several, and a proxy hides them.
// It also recognises the addresses that only the machine itself can reach.
//
// Programs outside this module cannot import this package.
package machine

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"os"
	"slices"
	"strings"
)

// TestVariable is the environment variable that replaces the machine ID, for tests that run all programs on one
// machine.
const TestVariable = "KEYCUSTODIAN_TEST_MACHINE"

// ID returns this machine's IDs, separated by spaces: that of the system, and that of the running kernel, which a
// container shares with its host. Send only their [Hash]: other programs derive keys from the first.
func ID() string {
	var ids []string
	for _, path := range []string{"/etc/machine-id", "/proc/sys/kernel/random/boot_id"} {
		content, _ := os.ReadFile(path) // a missing file is equivalent to an empty one
		ids = append(ids, strings.TrimSpace(string(content)))
	}
	return cmp.Or(os.Getenv(TestVariable), strings.Join(ids, " "))
}

// Hash replaces each of the IDs with its hash.
func Hash(ids string) string {
	hashes := strings.Fields(ids)
	for i, id := range hashes {
		hashes[i] = fmt.Sprintf("%x", sha256.Sum256([]byte("keycustodian v1 machine\x00"+id)))
	}
	return strings.Join(hashes, " ")
}

// Same reports whether two results of [Hash] have an ID in common.
func Same(a, b string) bool {
	others := strings.Fields(b)
	return slices.ContainsFunc(strings.Fields(a), func(hash string) bool { return slices.Contains(others, hash) })
}
