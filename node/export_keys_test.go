package node

import (
	"context"
	"crypto"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Access for the tests of keys.

func (n *Node) SignerForTest() crypto.Signer { return n.local.OwnKey().Signer }

func (n *Node) DoForTest(ctx context.Context, body fsm.Body) error {
	_, err := n.local.Do(ctx, body)
	return err
}

func (n *Node) LoginForTest(ctx context.Context) error { return n.device.Login(ctx) }

func (n *Node) FileForTest(name string) ([]byte, error) { return n.local.Files().Read(name) }

// RemoveFileForTest removes a file from the data folder.
func (n *Node) RemoveFileForTest(name string) error { return n.local.Files().Remove(name) }

func (n *Node) CreateAsForTest(ctx context.Context, caller Caller, spec KeySpec) (KeyInfo, error) {
	if err := n.keys.Create(ctx, local.Caller(caller), keys.Spec(spec)); err != nil {
		return KeyInfo{}, err
	}
	return n.showKey(n.Self(), spec.Name)
}

func (n *Node) ListAsForTest(caller Caller, filter KeyFilter) (KeyPage, error) {
	return n.listKeys(n.local.Context(), caller, filter)
}

// TagForTest returns the tag that an object for this request gets in the current state.
func (n *Node) TagForTest(request fsm.RequestID) []byte {
	return n.device.Tag(n.local.View(), request).Bytes()
}

func TagOfForTest(request fsm.RequestID, incarnation, index uint64) []byte {
	return device.TagForTest(request, incarnation, index)
}

// RequestOfForTest returns the request in an object's tag.
func RequestOfForTest(object hsm.Object) (fsm.RequestID, bool) {
	return device.RequestForTest(object.Tag)
}

// ObjectsForTest returns the counts of the objects in the node's device.
func (n *Node) ObjectsForTest() DeviceObjects { return publicObjects(n.device.Slots().Objects()) }

// ForgeUse requests a signature from another member in the name of any caller.
func (n *Node) ForgeUse(ctx context.Context, to dkek.NodeID, who dkek.Fingerprint, key string, digest []byte) error {
	var answer keys.ForwardedAnswer
	q := keys.ForwardedUse{Who: who, Key: key, Verb: uint32(fsm.Sign), Input: digest, Hash: uint64(crypto.SHA256), Index: n.local.View().Index()}
	return n.local.Call(ctx, to, keys.MethodUse, q, &answer)
}

// ListAnewForTest lists the device again, as after an operation with an unknown outcome.
func (n *Node) ListAnewForTest(ctx context.Context) error {
	return device.ListAnewForTest(ctx, n.device)
}

// ImportAsForTest imports a key for a caller.
func (n *Node) ImportAsForTest(ctx context.Context, caller Caller, spec ImportSpec) error {
	_, err := n.keys.ImportKey(ctx, local.Caller(caller), spec.inside())
	return err
}

// ExportAsForTest fetches an export for a caller.
func (n *Node) ExportAsForTest(ctx context.Context, caller Caller, id fsm.CeremonyID) ([]byte, error) {
	return n.keys.Export(ctx, local.Caller(caller), id)
}

// HopSoonForTest is how long a forwarded use waits for a single node.
const HopSoonForTest = keys.HopSoon
