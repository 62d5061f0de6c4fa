package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// ReplaceDevice opens the ceremony that provisions the blank device of a member with the DKEK, and approves it.
// With Replaces, the approval also covers the reshare that drops the share of that member. If the caller has
// already filled the device for that, it signs nothing and returns the finished ceremony, for [Operator.Wait].
func (op *Operator) ReplaceDevice(ctx context.Context, q api.ReplaceRequest) (api.Ceremony, error) {
	return op.verbs.ReplaceDevice(ctx, q)
}

// WipeDevice erases a member's device with its DKEK, after asking [TopicWipeDevice]. It returns the device as it was.
// On the node's own socket it needs no key. For dual control, see [SendGuarded].
func (op *Operator) WipeDevice(ctx context.Context, node string) (d api.DeviceDetails, ack api.Ack, err error) {
	return op.verbs.WipeDevice(ctx, node)
}

// AdoptObject makes an object that a member's device keeps aside the key NAME or NAME@VERSION. For dual control, see
// [SendGuarded].
func (op *Operator) AdoptObject(ctx context.Context, node string, slot uint32, name string) (api.Ack, error) {
	return op.verbs.AdoptObject(ctx, node, slot, name)
}

// DeleteObject deletes an object that a member's device keeps aside. No backup of it is known. For dual control, see
// [SendGuarded].
func (op *Operator) DeleteObject(ctx context.Context, node string, slot uint32) (api.Ack, error) {
	return op.verbs.DeleteObject(ctx, node, slot)
}

// RetireDevice records that a device which left with the DKEK is wiped or lost, after asking [TopicRetireDevice].
// It returns that device. Without a KCV, Serial may also be the name of the node that had it, and Index may be 0.
func (op *Operator) RetireDevice(ctx context.Context, q api.RetireRequest) (api.FormerDevice, api.Ack, error) {
	return op.verbs.RetireDevice(ctx, q)
}
