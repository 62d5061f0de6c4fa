//go:build !faults

package node

import "github.com/keycustodian/keycustodian/node/internal/datadir"

// patch does nothing here. A build with the tag "faults" has another patch, for
// tests: see faults.go.
func (*Config) patch(files datadir.Files) datadir.Files { return files }
