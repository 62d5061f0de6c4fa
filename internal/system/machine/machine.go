// Package machine identifies the machine on which the program runs, so that a node can recognise a backup that is
// stored on a member's machine. An address cannot show that: a machine has several, and a proxy hides them.
//
// Programs outside this module cannot import this package.
package machine

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"os"
	"strings"
)

// TestVariable is the environment variable that replaces the machine ID, for tests that run all programs on one
// machine.
const TestVariable = "KEYCUSTODIAN_TEST_MACHINE"

// ID returns this machine's ID, or "" if the system has none. Most containers have no machine ID, and use that of the
// running kernel instead. Send only its [Hash]: the ID is confidential, because other programs derive keys from it.
func ID() string {
	id := os.Getenv(TestVariable)
	for _, path := range []string{"/etc/machine-id", "/proc/sys/kernel/random/boot_id"} {
		content, _ := os.ReadFile(path) // a missing file is equivalent to an empty one
		id = cmp.Or(id, strings.TrimSpace(string(content)))
	}
	return id
}

// Hash returns a hash of a machine ID, or "" if id is empty.
func Hash(id string) string {
	if id == "" {
		return ""
	}
	return fmt.Sprintf("%x", sha256.Sum256([]byte("keycustodian v1 machine\x00"+id)))
}
