package node

import "context"

// ReadForTest makes the node report that it reads commands up to this version.
func (n *Node) ReadForTest(ctx context.Context, version uint64) error {
	n.local.ActAsVersion(version)
	return n.device.Report(ctx)
}
