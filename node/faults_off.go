//go:build !faults

package node

import "github.com/keycustodian/keycustodian/node/internal/datadir"

// injectFaults does nothing here. A build with the tag "faults" has another injectFaults, for
// tests: see faults.go.
func (*Config) injectFaults(files datadir.Files) datadir.Files { return files }
