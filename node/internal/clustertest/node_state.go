package clustertest

import (
	"context"
	"crypto"
	"encoding/binary"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Pinned returns the operator set that the node trusts.
func Pinned(n *node.Node) fsm.OperatorSet { return PinsOf(n).Current() }

// NodeSigner returns the node's own key.
func NodeSigner(n *node.Node) crypto.Signer { return LocalOf(n).CurrentKey().Signer }

// StatusOnSocket returns the status that the node reports on its socket.
func StatusOnSocket(ctx context.Context, n *node.Node) api.Status {
	return APIOf(n).Status(ctx, LocalOf(n).View(), false)
}

// RequestOf returns the request in an object's tag.
func RequestOf(object hsm.Object) (fsm.RequestID, bool) {
	if len(object.Tag) != 32 { // the request, the incarnation and the index
		return fsm.RequestID{}, false
	}
	request := fsm.RequestID(object.Tag[:16])
	return request, request != fsm.RequestID{} && binary.BigEndian.Uint64(object.Tag[16:]) != 0
}

// ObjectSummary returns the counts of the objects in the node's device.
func ObjectSummary(n *node.Node) device.ObjectSummary { return DeviceOf(n).Slots().Summary() }

// ForgeUse requests a signature from another member in the name of any caller.
func ForgeUse(
	ctx context.Context, n *node.Node, to dkek.NodeID, who dkek.Fingerprint, key string, digest []byte,
) error {
	var answer keys.ForwardResponse
	q := keys.ForwardRequest{
		Caller: who, Key: key, Verb: uint32(fsm.Sign), Input: digest, Hash: uint64(crypto.SHA256),
		StateIndex: LocalOf(n).View().Index(),
	}
	return LocalOf(n).CallMember(ctx, to, keys.MethodForward, q, &answer)
}

// LastLogIndex returns the last index of the node's log.
func LastLogIndex(n *node.Node) uint64 {
	m, _ := LocalOf(n).Membership()
	return m.Log.Stats().LastIndex
}

// TakeSnapshot makes the log write a snapshot now.
func TakeSnapshot(n *node.Node) error {
	m, err := LocalOf(n).Membership()
	if err != nil {
		return err
	}
	return m.Log.(interface{ TakeSnapshot() error }).TakeSnapshot()
}

// NodeKeyCount returns how many of its own keys the node has on its disk.
func NodeKeyCount(n *node.Node) int {
	box, err := LocalOf(n).DeriveBox(local.NodeKeyPurpose)
	if err != nil {
		return 0
	}
	identity, err := local.ReadIdentity(LocalOf(n).Files(), box)
	if err != nil {
		return 0
	}
	return len(slices.DeleteFunc([]*local.NodeKey{identity.Key, identity.NextKey, identity.PreviousKey},
		func(k *local.NodeKey) bool { return k == nil }))
}

// FirstVersion returns version 1 of a key, as a member's state has it.
func FirstVersion(m *nodetest.Member, name string) *fsm.Version {
	key, _ := m.View().Key(name)
	version, _ := m.View().Version(key.ID, 1)
	return version
}
