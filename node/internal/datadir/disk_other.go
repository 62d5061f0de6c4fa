//go:build !linux

package datadir

import "github.com/keycustodian/keycustodian/node/api"

// DiskUsage returns nil, because it is implemented only for Linux.
func DiskUsage(string) *api.Disk { return nil }
