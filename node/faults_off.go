//go:build !faults

package node

import "github.com/keycustodian/keycustodian/node/internal/datadir"

// injectFaults does nothing in a normal build. See faults.go for the version that is built with the tag "faults".
func (*Config) injectFaults(files datadir.Files) datadir.Files { return files }
