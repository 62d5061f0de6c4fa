//go:build !faults

package replog

// installFaultHooks does nothing in a build without the tag "faults".
func (c *RaftConfig) installFaultHooks(*raftStores) {}
