package httpapi

import (
	"context"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/orders"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

func deviceEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.SecretPIN:        enter(1, enterPIN),
		api.SecretSOPIN:      enter(1, enterSOPIN),
		api.DeviceList:       look(listDevices),
		api.DeviceInfo:       ask(deviceInfo),
		api.DeviceWipe:       ask(wipe),
		api.DeviceAside:      ask(decideAside),
		api.DeviceReseal:     enter(2, resealNode),
		api.DevicePINChange:  enter(2, changePIN),
		api.DevicePINUnblock: enter(2, unblockPIN),
	}
}

func enterPIN(ctx context.Context, a *request, secrets []*secret.Bytes) (api.Health, error) {
	if err := a.server.device.EnterPIN(ctx, secrets[0]); err != nil {
		return api.Health{}, err
	}
	if _, err := a.server.device.Status(ctx); err != nil {
		return api.Health{}, err
	}
	return a.server.Health(), nil
}

func enterSOPIN(_ context.Context, a *request, secrets []*secret.Bytes) (api.Health, error) {
	if err := a.server.device.EnterSOPIN(secrets[0]); err != nil {
		return api.Health{}, err
	}
	return a.server.Health(), nil
}

func changePIN(ctx context.Context, a *request, secrets []*secret.Bytes) (api.Ack, error) {
	return api.Ack{}, a.server.device.ChangePIN(ctx, secrets[0], secrets[1])
}

func unblockPIN(ctx context.Context, a *request, secrets []*secret.Bytes) (api.Ack, error) {
	given := func(s *secret.Bytes) *secret.Bytes { // an empty secret means the node's own
		if s.Len() == 0 {
			return nil
		}
		return s
	}
	err := a.server.device.UnblockPIN(ctx, given(secrets[0]), given(secrets[1]))
	if d := a.server.device; d != nil && d.Token.PINDerived && device.IsPINTrouble(err) {
		said := a.server.Explain(err)
		said.Hint = "nodectl device pin unblock, without a source: the node knows its device's SO-PIN"
		if secrets[0].Len() == 0 {
			said.Hint = "the device has other PINs than those of its seal secret: stop the node, delete the device's file, start it, then nodectl device replace: the keys come back from the cluster"
		}
		return api.Ack{}, said
	}
	return api.Ack{}, err
}

func resealNode(ctx context.Context, a *request, secrets []*secret.Bytes) (api.Ack, error) {
	var keys [2]*secret.Bytes
	for i, what := range []string{"present seal secret", "new seal secret"} {
		key, err := secret.Key(ctx, secret.Fixed(secrets[i]), what)
		if err != nil {
			return api.Ack{}, local.Malformed("%v", err)
		}
		defer key.Wipe()
		keys[i] = key
	}
	return api.Ack{}, a.server.whole.Reseal(ctx, keys[0], keys[1])
}

func listDevices(ctx context.Context, a *request) (api.Devices, error) {
	if err := a.look(ctx); err != nil {
		return api.Devices{}, err
	}
	var asking sync.WaitGroup
	var loads map[string]*api.DeviceLoad
	asking.Go(func() { loads = a.server.loads(ctx, a.view) })
	a.node.RefreshReports(ctx, a.view)
	asking.Wait()
	devices := a.server.devices(a.view, newTimes(a.view))
	for i, d := range devices {
		load, answered := loads[d.Node]
		devices[i].Load, devices[i].Silent = load, !answered
	}
	return api.Devices{Devices: devices}, nil
}

// onMember calls here if id is this node, and otherwise asks the member with this ID.
func onMember[Q, A any](ctx context.Context, a *request, id dkek.NodeID, method string, q Q, here func(ctx context.Context, q Q) (A, error)) (A, error) {
	if id == a.node.ID {
		return here(ctx, q)
	}
	var answer A
	err := a.node.Call(ctx, id, method, q, &answer)
	switch name := local.MemberName(a.view, id); {
	case err == nil || ctx.Err() != nil:
		return answer, err
	case local.IsAnswer(err):
		said := a.server.Explain(err)
		said.Node = name // whose device it is
		return answer, said
	default:
		return answer, local.Unanswered(a.view, id, method == orders.Method, err)
	}
}

func deviceInfo(ctx context.Context, a *request, q *api.DeviceQuery) (api.DeviceDetails, error) {
	if a.node.Cluster() == (dkek.ClusterID{}) && q.Node == "" {
		return a.server.deviceDetails(ctx, struct{}{})
	}
	if err := a.lookAtAny(ctx); err != nil {
		return api.DeviceDetails{}, err
	}
	id := a.node.ID
	_, known := a.view.Cluster()
	if itself := q.Node == a.node.Name || q.Node == id.String(); q.Node != "" && (known || !itself) { // without a state, a node knows only itself
		m, err := memberCalled(a.view, q.Node)
		if err != nil {
			return api.DeviceDetails{}, err
		}
		id = m.ID
	}
	return onMember(ctx, a, id, MethodDevice, struct{}{}, a.server.deviceDetails)
}

const MethodDevice = "node.device"

// deviceDetails is what this node says about its own device now.
func (f *Server) deviceDetails(ctx context.Context, _ struct{}) (api.DeviceDetails, error) {
	n := f.node
	status, err := f.device.Status(ctx)
	if err != nil {
		return api.DeviceDetails{}, err
	}
	view := n.View()
	row := &fsm.Member{ID: n.ID, Name: n.Name, Device: &fsm.Device{
		Kind: status.Info.Kind, Serial: status.Info.Serial, State: status.State, KCV: status.KCV, Types: status.Types, BlobKinds: status.BlobKinds,
		Slots: uint32(max(status.Info.Slots, 0)), Combines: status.Combines, Weakness: status.Weakness,
	}}
	d := api.DeviceDetails{
		Device: deviceToWire(row, view.Covered()[n.ID]), Label: text.Printable(status.Info.Label), Model: text.Printable(status.Info.Model),
		Firmware: text.Printable(status.Info.Firmware), LoggedIn: status.Info.LoggedIn, FreeSlots: status.Info.FreeSlots,
		UserTries: status.Tries.User, SOTries: status.Tries.SO,
	}
	d.ReportedAt = status.Looked.UTC()
	if status.Err != nil {
		d.Why = api.Plain(device.WithoutPath(status.Err).Error())
	}
	d.Restored = (*api.Restored)(f.word().Restored)
	d.UnknownObjects = status.Objects.Unknown
	d.Aside = asideToWire(status.Objects.Aside)
	if local.TellsMore(view) {
		d.Copies = asideToWire(status.Objects.Copies)
	}
	return d, nil
}

func asideToWire(objects []device.AsideObject) (list []api.AsideObject) {
	for _, o := range objects {
		list = append(list, api.AsideObject{Slot: uint32(o.Slot), Type: string(o.Type), Label: o.Label, Incarnation: o.Incarnation, Why: o.Why})
	}
	return list
}

// wipe erases a member's device. On the socket it needs no signature for this node's own
// device: the administrator of this machine could take the device out as well.
func wipe(ctx context.Context, a *request, q *api.WipeRequest) (api.Ack, error) {
	if err := a.look(ctx); err != nil {
		return api.Ack{}, err
	}
	m, err := memberCalled(a.view, q.Node)
	if err != nil {
		return api.Ack{}, err
	}
	switch {
	case a.caller.Role != api.Socket:
		return atDevice(ctx, a, m.ID, q.OperatorWord)
	case m.ID != a.node.ID:
		return api.Ack{}, &api.Error{Code: api.CodeForbidden, Message: "the socket wipes this node's own device only", Hint: "ask as an operator"}
	}
	return api.Ack{}, a.server.device.Wipe(ctx, q.Serial, a.server.ceremonies.CanRefill)
}
