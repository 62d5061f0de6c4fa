//go:build !linux

package datadir

import "github.com/keycustodian/keycustodian/node/api"

// DiskUsage returns nil: the size of a disk is not known on this system.
func DiskUsage(string) *api.Disk { return nil }
