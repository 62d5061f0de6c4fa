//go:build !faults

package replog

// installFaultHooks does nothing in a normal build. With the build tag "faults", it lets tests inject
// crashes and disk errors; see faults.go.
func (c *RaftConfig) installFaultHooks(*raftStores) {}
