package node

import "github.com/keycustodian/keycustodian/node/client"

// Client returns a client that calls this node's API in process, without a connection or JSON. Code that is written
// for a [client.Client] thus runs both with an embedded node and with a remote cluster. The client need not be closed.
//
// It has a member's permissions, and audit records attribute its requests to this member. It can create and manage
// every key, and use any key that is not restricted to other clients. It can read what an auditor can, and open the
// ceremonies that operators then approve. Like a caller on the node's socket, it can also administer this node, for
// example to join a cluster or to fetch the file of an approved escrow. It cannot change clients, remove members,
// create join tokens or post plans.
//
// It differs from a remote client in these ways:
//
//   - It calls only this node and does not retry. Only the context limits the duration of a call.
//   - Its errors also match those of this package, such as [ErrNotFound] and [ErrSealed]. As over the network, any
//     advice is not in an error's text, but in the field Hint of its [api.Error].
//   - It waits for approvals as [client.WithApproval] specifies, but does not report their progress.
//   - It neither sends secrets nor streams responses, such as backups and metrics. Use [Node.DialSocket] for those.
//   - The byte slices in a response may be shared with the node, and must not be modified.
func (n *Node) Client() *client.Client { return n.client }
