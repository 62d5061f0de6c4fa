package verbs

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/keyidentity"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file sends orders. An order is an operator's signed instruction to wipe a device, or to adopt or delete a
// quarantined object: an unknown object in a device, which the cluster leaves untouched. The API calls an order an
// OperatorWord, and lists quarantined objects as Aside.

// orderLifetime is how long an order is valid. It allows for clock skew between this machine and the node.
const orderLifetime = 15 * time.Minute

// WipeDevice erases a member's device, including its DKEK. It prompts with [session.TopicWipeDevice] first.
// acceptLoss is as in [api.WipeRequest].
func (v *Verbs) WipeDevice(
	ctx context.Context, node string, acceptLoss bool,
) (d api.DeviceDetails, ack api.Ack, err error) {
	if d, err = v.fetchDevice(ctx, node); err != nil {
		return d, ack, err
	}
	prompt := fmt.Sprintf("device %s %s of node %s will be erased, including its DKEK and %s",
		d.Kind, d.Serial, d.Name, words.Count(d.Keys, "key version"))
	if acceptLoss {
		prompt += "; " + hints.For(cause.WipeStrandsKeys)
	}
	if n := len(d.Copies); n > 0 { // objects that other programs created
		prompt += "; " + words.Count(n, "object created by another program", "objects created by other programs") +
			" will also be erased permanently: " + describe.ForeignCopies(d)
	}
	if len(d.Aside) > 0 {
		prompt += "; the node refuses the wipe while the cluster has no copy of these quarantined objects: " +
			describe.QuarantinedObjects(d) + " (" + hints.For(cause.ObjectsQuarantined, d.Name) + ")"
	}
	v.warnOfLoweredProtections(ctx, (*safety.Projection).Wipe, d.Node)
	if err := v.AskToConfirm(ctx, session.TopicWipeDevice, prompt); err != nil {
		return d, ack, err
	}
	acceptLoss = acceptLoss && v.guardsLastDevice(ctx, d.Node)
	wipe := fsm.DeviceStatement{Act: fsm.ActWipe}
	ack, err = v.sendOrder(ctx, d, wipe, func(ctx context.Context, order api.OperatorWord) (api.Ack, error) {
		request := api.WipeRequest{Node: d.Node, Serial: d.Serial, AcceptLoss: acceptLoss, OperatorWord: order}
		return SendGuarded(ctx, v, v.Client.DeviceWipe, request)
	})
	return d, ack, err
}

// wipeGuardSince is the command version that a member supports if it refuses to wipe a key's last device.
const wipeGuardSince = 15

// guardsLastDevice reports whether a member may refuse a wipe without WipeRequest.AcceptLoss. Release 0.8.0 does not,
// and rejects that field. Waiting for a refusal would not do, because it consumes the order and its approvals.
func (v *Verbs) guardsLastDevice(ctx context.Context, nodeID string) bool {
	status, _ := v.Client.ClusterStatus(v.WithPollTrace(ctx)) // after an error, the field is sent as requested
	isOlder := func(m api.Member) bool { return m.ID == nodeID && m.ReadsTo < wipeGuardSince }
	return !slices.ContainsFunc(status.Members, isOlder)
}

// AdoptObject turns a quarantined object in a member's device into a key of the cluster. name is NAME or NAME@VERSION.
// It warns of the settings, certificates and identifiers that the adoption may not preserve.
//
// The object has one of two origins. Either a node created it as a key version that the cluster no longer knows, for
// example after a restore, or another program created it. Only the first kind records an incarnation.
func (v *Verbs) AdoptObject(ctx context.Context, node string, slot uint32, name string) (api.Ack, error) {
	d, err := v.fetchDevice(ctx, node)
	if err != nil {
		return api.Ack{}, err
	}
	key, _, _ := strings.Cut(name, "@")
	keyLost := false // the object was a key version, but the cluster has no key with this name
	i := slices.IndexFunc(d.Aside, func(o api.AsideObject) bool { return o.Slot == slot && o.Incarnation > 0 })
	createdByNode := i >= 0
	if createdByNode {
		_, err := v.Client.KeyShow(v.WithTrace(ctx), api.KeyQuery{Key: key})
		keyLost = errors.Is(err, &api.Error{Code: api.CodeNotFound})
	}
	ack, err := v.sendQuarantineOrder(ctx, d, fsm.DeviceStatement{Act: fsm.ActAdopt, Slot: slot, Name: name})
	if err != nil {
		return ack, hints.WrapIfCode(api.CodeNotAllowed,
			"only an operator can adopt an object; "+
				"a version of a key that has an approval rule must be adopted under that key's name", err)
	}
	if keyLost {
		usage := "every usage of its type"
		// A node labels its objects NAME@VERSION, and the label may contain only the end of a long name.
		if label, _, _ := strings.Cut(d.Aside[i].Label, "@"); !strings.HasSuffix(key, label) {
			usage = "the default usage of its type" // under another name it is an ordinary import
		}
		v.Warnf("key %s was recreated without its settings, which a device does not store: it has %s, "+
			"no labels and no list of clients. Only client permissions and any approval rule restrict its use. %s", key,
			usage, hints.For(cause.AdoptedNoSettings, key))
	}
	if createdByNode && !hsm.KeyType(d.Aside[i].Type).Symmetric() {
		v.Warnf("adopting a key does not restore its certificate; %s", hints.For(cause.AdoptedNoChain, name))
	}
	for _, object := range d.Aside {
		if object.Slot == slot && object.Incarnation == 0 { // created by another program
			v.warnOfLostIdentity(v.WithTrace(ctx), key, object.Label)
		}
	}
	return ack, nil
}

// warnOfLostIdentity warns if an adopted key has not retained the PKCS #11 ID and label of its object.
func (v *Verbs) warnOfLostIdentity(ctx context.Context, name, label string) {
	key, err := v.Client.KeyShow(ctx, api.KeyQuery{Key: name})
	if err != nil || key.Newest != 1 {
		v.Warnf("only version 1 of a key retains the adopted object's PKCS #11 ID and label; %s",
			hints.For(cause.AdoptedNoLabels, name))
		return
	}
	// key.Labels is the key's metadata, in which a node stores the object's ID. An empty entry means that the node
	// could not preserve the ID. Nodes do not report the ID of an object, so it cannot be compared directly.
	if id, ok := key.Labels[keylabel.PKCS11ID]; ok && id == "" {
		v.Warnf("key %s could not retain its PKCS #11 ID: the ID belongs to another key, is reserved or is too long; "+
			"reconfigure any program that finds the key by that ID (see docs/integration/agent-pkcs11.md)",
			name)
	}
	wantAttributes := keylabel.IdentityAttributes(name, nil, label) // nil, because the ID is unknown
	for _, text := range keyidentity.Warnings(ctx, v.Client.KeyList, key, wantAttributes) {
		v.Warnf("%s", text)
	}
}

// DeleteObject deletes a quarantined object from a member's device.
func (v *Verbs) DeleteObject(ctx context.Context, node string, slot uint32) (api.Ack, error) {
	d, err := v.fetchDevice(ctx, node)
	if err != nil {
		return api.Ack{}, err
	}
	return v.sendQuarantineOrder(ctx, d, fsm.DeviceStatement{Act: fsm.ActDelete, Slot: slot})
}

func (v *Verbs) sendQuarantineOrder(ctx context.Context, d api.DeviceDetails, s fsm.DeviceStatement) (api.Ack, error) {
	return v.sendOrder(ctx, d, s, func(ctx context.Context, order api.OperatorWord) (api.Ack, error) {
		return SendGuarded(ctx, v, v.Client.DeviceAside, api.AsideRequest{Node: d.Node, OperatorWord: order})
	})
}

// sendOrder signs statement for the device d, and passes the order to send, which may wait for approvals.
//
// An approval can arrive after the order has expired. The node then refuses the order without using the approval, so
// sendOrder signs a second one.
func (v *Verbs) sendOrder(
	ctx context.Context, d api.DeviceDetails, statement fsm.DeviceStatement,
	send func(context.Context, api.OperatorWord) (api.Ack, error),
) (api.Ack, error) {
	order, err := v.signOrder(ctx, d, statement)
	if err != nil {
		return api.Ack{}, err
	}
	approval := v.Client.ApprovalFor(ctx)
	var ceremony string // the ceremony that the order has waited for
	showProgress := approval.Progress
	approval.Progress = func(p api.Pending) {
		ceremony = p.Ceremony
		if showProgress != nil {
			showProgress(p)
		}
	}
	ack, sendErr := send(client.WithApproval(v.WithTrace(ctx), approval), order)
	if ceremony == "" || !errors.Is(sendErr, &api.Error{Code: api.CodeExpired}) {
		return ack, sendErr
	}
	c, err := v.Client.CeremonyShow(v.WithTrace(ctx), api.CeremonyQuery{ID: ceremony})
	if err != nil || c.State != api.CeremonyApproved {
		return ack, sendErr
	}
	if order, err = v.signOrder(ctx, d, statement); err != nil {
		return api.Ack{}, err
	}
	return send(v.WithTrace(ctx), order)
}

// fetchDevice returns the details of a member's device, before the caller signs an order for it. The name is resolved
// through the cluster file rather than by the responding node, except for a caller without a key on a node's socket.
func (v *Verbs) fetchDevice(ctx context.Context, node string) (api.DeviceDetails, error) {
	if v.IsKeylessOnSocket() {
		return v.Client.DeviceInfo(v.WithTrace(ctx), api.DeviceQuery{Node: node})
	}
	if v.Trust.File == nil {
		return api.DeviceDetails{}, session.Invalidf("this operation requires a cluster file; pass --cluster FILE")
	}
	m, err := v.Trust.ResolveMember(ctx, node)
	if err != nil {
		return api.DeviceDetails{}, err
	}
	d, err := v.Client.DeviceInfo(v.WithTrace(ctx), api.DeviceQuery{Node: m.ID})
	if err == nil && d.Node != m.ID {
		err = fmt.Errorf("invalid response: requested the device of %s, but received that of another node; "+
			"try another node with --addr", m.Name)
	}
	return d, err
}

// signOrder completes statement for the device d and signs it with the caller's key. The device's node verifies the
// signature, so it need not trust a node that forwards the request. A node's own socket requires no signature, so a
// caller without a key gets an empty order there.
func (v *Verbs) signOrder(
	ctx context.Context, d api.DeviceDetails, statement fsm.DeviceStatement,
) (order api.OperatorWord, err error) {
	if v.IsKeylessOnSocket() {
		return order, nil
	}
	if statement.Cluster, err = trust.ParseClusterID(v.Trust.File.Cluster.ID); err != nil {
		return order, err
	}
	node, err := hex.DecodeString(d.Node)
	if err != nil || len(node) != len(statement.Node) {
		return order, fmt.Errorf("invalid response: invalid node ID %.40q: must be 32 hexadecimal digits", d.Node)
	}
	copy(statement.Node[:], node)
	rand.Read(statement.Request[:])
	statement.Incarnation = v.Trust.File.Cluster.Incarnation
	statement.Expires = v.orderStart(ctx).Add(orderLifetime).UnixMilli()
	statement.DeviceKind, statement.DeviceSerial = d.Kind, d.Serial
	if order.Statement, err = statement.Encode(); err != nil {
		return order, err
	}
	signed, err := v.SignStatement(ctx, fsm.DomainDevice, order.Statement)
	order.Operator, order.Signature = signed.Operator.String(), signed.Signature
	return order, err
}

// orderStart returns the time from which an order's lifetime is counted. The device's node checks the expiry against
// the later of its clock and the log time. orderStart therefore advances the local time to the log time, and then to
// the responding node's time, in each case only if that time is ahead of the local time by at most v.ClockSkew.
func (v *Verbs) orderStart(ctx context.Context) time.Time {
	start := time.Now()
	status, err := v.Client.ClusterStatus(v.WithPollTrace(ctx))
	if err != nil {
		return start
	}
	latest := start.Add(v.ClockSkew)
	for _, t := range []time.Time{status.LogTime, status.Node.Time} {
		if t.After(start) && !t.After(latest) {
			start = t
		}
	}
	return start
}
