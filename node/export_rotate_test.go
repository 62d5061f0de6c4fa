package node

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Context returns a context that ends with the node.
func (n *Node) Context() context.Context { return n.local.Context() }

// Keys returns how many of its own keys the node has on its disk.
func (n *Node) Keys() int {
	box, err := n.local.Box(local.NodeKeyBox)
	if err != nil {
		return 0
	}
	who, err := local.ReadIdentity(n.local.Files(), box)
	if err != nil {
		return 0
	}
	return len(slices.DeleteFunc([]*local.Key{who.Key, who.Next, who.Former}, func(k *local.Key) bool { return k == nil }))
}

// RotateBack proposes a change to a key that the node had before.
func (n *Node) RotateBack(ctx context.Context, to dkek.Fingerprint) error {
	who := n.local.IdentityNow()
	i := slices.IndexFunc(who.Past, func(public []byte) bool { return fsm.FingerprintOf(public) == to })
	signed, err := fsm.SignStatement(who.Key.Signer, fsm.DomainRotate, &fsm.RotateStatement{
		Cluster: n.Cluster(), Node: n.local.ID(), Old: who.Key.Fingerprint, Public: who.Past[i],
	})
	if err != nil {
		return err
	}
	_, err = n.local.Do(ctx, &fsm.MemberRotateKey{Signed: signed, Possession: signed.Signature})
	return err
}
