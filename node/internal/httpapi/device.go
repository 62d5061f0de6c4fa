package httpapi

import (
	"context"
	"errors"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/orders"
	"github.com/keycustodian/keycustodian/node/internal/text"
	"github.com/keycustodian/keycustodian/transport"
)

// deviceEndpoints returns the handlers of the device routes. The number passed to withSecrets is how many
// secrets the request body contains. They are wiped when the handler returns.
func deviceEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.SecretPIN:           withSecrets(1, enterPIN),
		api.SecretSOPIN:         withSecrets(1, enterSOPIN),
		api.DeviceList:          withoutBody(listDevices),
		api.DeviceInfo:          withBody(deviceInfo),
		api.DeviceWipe:          withBody(wipeDevice),
		api.DeviceRetire:        withBody(retireDevice),
		api.DeviceAside:         withBody(resolveQuarantine),
		api.DeviceReseal:        withSecrets(2, resealNode),
		api.DeviceResealPrepare: withSecrets(2, prepareReseal),
		api.DevicePINChange:     withSecrets(2, changePIN),
		api.DevicePINUnblock:    withSecrets(2, unblockPIN),
	}
}

func enterPIN(ctx context.Context, r *request, secrets []*secret.Bytes) (api.Health, error) {
	if err := r.server.device.EnterPIN(ctx, secrets[0]); err != nil {
		return api.Health{}, err
	}
	return r.server.Health(), nil
}

func enterSOPIN(_ context.Context, r *request, secrets []*secret.Bytes) (api.Health, error) {
	if err := r.server.device.EnterSOPIN(secrets[0]); err != nil {
		return api.Health{}, err
	}
	return r.server.Health(), nil
}

// changePIN changes the device's user PIN. The secrets are the old PIN and the new PIN.
func changePIN(ctx context.Context, r *request, secrets []*secret.Bytes) (api.Ack, error) {
	return api.Ack{}, r.server.device.ChangePIN(ctx, secrets[0], secrets[1])
}

// unblockPIN resets the device's user PIN. The secrets are the SO-PIN (security officer's PIN) and the
// new user PIN. An empty secret selects the one that the node already has.
func unblockPIN(ctx context.Context, r *request, secrets []*secret.Bytes) (api.Ack, error) {
	nilIfEmpty := func(s *secret.Bytes) *secret.Bytes {
		if s.Len() == 0 {
			return nil
		}
		return s
	}
	soPIN, newPIN := nilIfEmpty(secrets[0]), nilIfEmpty(secrets[1])
	err := r.server.device.UnblockPIN(ctx, soPIN, newPIN)

	// A node can derive its device's PINs from its seal secret. Nobody has chosen such PINs, so the usual
	// advice to enter the correct one does not apply.
	if d := r.server.device; d != nil && d.HasDerivedPINs() && device.IsPINError(err) {
		apiErr := r.server.ToAPIError(err)
		apiErr.Hint = hints.For(cause.SOPINDerived)
		if secrets[0].Len() == 0 { // the derived SO-PIN was used
			apiErr.Hint = hints.For(cause.DerivedPINsWrong)
		}
		return api.Ack{}, apiErr
	}
	return api.Ack{}, err
}

// resealNode replaces the seal secret, under which the node's secrets are encrypted on disk. secrets holds
// the current seal secret and the new one.
func resealNode(ctx context.Context, r *request, secrets []*secret.Bytes) (api.Ack, error) {
	return callWithSeals(ctx, secrets, r.server.lifecycle.Reseal)
}

// prepareReseal lets the node start with either of the two seal secrets that [resealNode] accepts.
func prepareReseal(ctx context.Context, r *request, secrets []*secret.Bytes) (api.Ack, error) {
	return callWithSeals(ctx, secrets, r.server.lifecycle.PrepareReseal)
}

// callWithSeals parses the current and the new seal secret, and passes them to change.
func callWithSeals(
	ctx context.Context, secrets []*secret.Bytes, change func(ctx context.Context, present, next *secret.Bytes) error,
) (api.Ack, error) {
	var keys [2]*secret.Bytes
	for i, what := range []string{"current seal secret", "new seal secret"} {
		key, err := secret.ReadKey(ctx, secret.StaticSource(secrets[i]), what)
		if err != nil {
			return api.Ack{}, local.Malformed("%v", err)
		}
		defer key.Wipe()
		keys[i] = key
	}
	return api.Ack{}, change(ctx, keys[0], keys[1])
}

// listDevices returns the members' devices, each with its current utilisation (load). A device is marked
// as Silent if its member does not respond to the query for the load.
func listDevices(ctx context.Context, r *request) (api.Devices, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.Devices{}, err
	}

	var queries sync.WaitGroup
	var loads map[string]*api.DeviceLoad
	queries.Go(func() { loads = r.server.queryLoads(ctx, r.view) })
	r.node.RefreshReports(ctx, r.view)
	queries.Wait()

	devices := r.server.deviceRows(r.view)
	for i, d := range devices {
		load, responded := loads[d.Node]
		devices[i].Load, devices[i].Silent = load, !responded
	}
	return api.Devices{Devices: devices}, nil
}

// callOnMember runs a request on member id. It uses callLocal if that member is this node, and otherwise
// the RPC with the given method name.
func callOnMember[Q, A any](ctx context.Context, r *request, id dkek.NodeID, method string, q Q,
	callLocal func(ctx context.Context, q Q) (A, error)) (A, error) {
	if id == r.node.ID() {
		return callLocal(ctx, q)
	}
	var response A
	err := r.node.RequestReport(ctx, id, method, q, &response)
	switch name := local.MemberName(r.view, id); {
	case err == nil || ctx.Err() != nil:
		return response, err
	case local.IsPeerResponse(err):
		apiErr := r.server.ToAPIError(err)
		apiErr.Node = name // attribute the error to the member that has the device
		return response, apiErr
	default:
		hasSideEffects := method == orders.Method // an operator's signed order, such as a wipe
		return response, local.NoResponseError(r.view, id, hasSideEffects, err)
	}
}

// deviceInfo returns the details of the device of q.Node, which defaults to this node.
func deviceInfo(ctx context.Context, r *request, q *api.DeviceQuery) (api.DeviceDetails, error) {
	// A node that is in no cluster can still describe its own device.
	if r.node.ClusterID() == (dkek.ClusterID{}) && q.Node == "" {
		return r.server.deviceDetails(ctx, struct{}{})
	}
	if err := r.refreshAnyView(ctx); err != nil {
		return api.DeviceDetails{}, err
	}

	id := r.node.ID()
	_, hasState := r.view.Cluster()
	// Look up q.Node among the members, with one exception. A node that has not received the replicated
	// state yet knows no members, so it accepts its own name or ID without a lookup.
	isSelf := q.Node == r.node.Name() || q.Node == id.String()
	if q.Node != "" && (hasState || !isSelf) {
		m, err := findMember(r.view, q.Node)
		if err != nil {
			return api.DeviceDetails{}, err
		}
		id = m.ID
	}
	d, err := callOnMember(ctx, r, id, MethodDevice, struct{}{}, r.server.deviceDetails)
	d.Cause = deviceCause(d)
	return d, err
}

// MethodDevice is the name of the RPC that returns the details of a member's device.
const MethodDevice = "node.device"

// deviceDetails probes this node's device and returns its details.
func (s *Server) deviceDetails(ctx context.Context, _ struct{}) (api.DeviceDetails, error) {
	n := s.node
	status, err := s.device.ProbeStatus(ctx)
	if err != nil {
		return api.DeviceDetails{}, err
	}

	view := n.View()
	// apiform.Device converts a member's row, so build one from the result of the probe.
	row := &fsm.Member{ID: n.ID(), Name: n.Name(), Device: &fsm.Device{
		Kind: status.Info.Kind, Serial: status.Info.Serial, State: status.State, KCV: status.KCV, Types: status.Types,
		BlobKinds: status.BlobKinds, Slots: uint32(max(status.Info.Slots, 0)), Combines: status.Combines,
		Weakness: status.Weakness,
	}}
	d := api.DeviceDetails{
		Device: apiform.Device(row, view.VersionsPerNode()[n.ID()]), Label: text.SanitiseLabel(status.Info.Label),
		Model: text.SanitiseLabel(status.Info.Model), Firmware: text.SanitiseLabel(status.Info.Firmware),
		LoggedIn: status.Info.LoggedIn, FreeSlots: status.Info.FreeSlots,
		UserTries: status.Tries.User, SOTries: status.Tries.SO,
	}
	d.ReportedAt = status.ProbedAt.UTC()
	if status.Err != nil {
		d.Why = api.Plain(hints.Explain(device.RedactPINPath(status.Err)))
	}
	if errors.Is(status.Err, hsm.ErrStorage) {
		d.Cause = api.CauseDeviceStorage
	} else if errors.Is(status.Err, hsm.ErrInUse) {
		d.Cause = api.CauseDeviceInUse
	}

	d.Restored = (*api.Restored)(s.statusReport().RestoreProgress) // progress of loading keys into the device

	// Report three groups of objects in the device:
	//
	//   - UnknownObjects counts those that the node cannot classify until it has the cluster's state.
	//   - Aside lists the quarantined ones, which are left untouched until an operator adopts or deletes them.
	//   - Copies lists other programs' copies of keys that the cluster has too.
	d.UnknownObjects = status.Objects.Undetermined
	d.Aside = quarantinedToWire(status.Objects.Quarantined)
	truncateQuarantined(&d, maxQuarantined)
	d.Copies = quarantinedToWire(status.Objects.ForeignCopies)
	return d, nil
}

// maxQuarantined and maxQuarantinedToMember are the numbers of quarantined objects that fit into a
// response to a client and to a member. These are objects in the device that are unknown to the cluster.
const maxQuarantined, maxQuarantinedToMember = 50_000, 3000

// detailsForMember is like [Server.deviceDetails], but truncates the list of quarantined objects if the
// response would not fit into an RPC with 1 KiB to spare.
func (s *Server) detailsForMember(ctx context.Context, q struct{}) (api.DeviceDetails, error) {
	d, err := s.deviceDetails(ctx, q)
	if !s.maySendCauses() {
		d.Cause = ""
	}
	if encoded, _ := local.WireEncoder.Marshal(d); len(encoded) > transport.MaxBodySize-1024 {
		truncateQuarantined(&d, maxQuarantinedToMember)
	}
	return d, err
}

// truncateQuarantined shortens d.Aside to at most limit objects, and counts the omitted ones in
// d.MoreAside.
func truncateQuarantined(d *api.DeviceDetails, limit int) {
	if more := len(d.Aside) - limit; more > 0 {
		d.Aside, d.MoreAside = d.Aside[:limit], d.MoreAside+more
	}
}

func quarantinedToWire(objects []device.QuarantinedObject) (list []api.AsideObject) {
	for _, o := range objects {
		list = append(list, api.AsideObject{Slot: uint32(o.Slot), Type: string(o.Type), Label: o.Label,
			Incarnation: o.Incarnation, Why: o.Why})
	}
	return list
}

// wipeDevice erases a member's device. An operator must supply a signed order to do so, in q.OperatorWord.
// A caller on the node's Unix socket needs none, but can only erase this node's device.
func wipeDevice(ctx context.Context, r *request, q *api.WipeRequest) (api.Ack, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.Ack{}, err
	}
	m, err := findMember(r.view, q.Node)
	if err != nil {
		return api.Ack{}, err
	}
	if r.caller.Role == api.Socket {
		return api.Ack{}, r.server.orders.WipeForSocket(ctx, m.ID, q.Serial, q.AcceptLoss)
	}
	// An older member would reject the field, and erases a key's last device without it.
	acceptLoss := q.AcceptLoss && (m.ID == r.node.ID() || m.ReadsTo >= orders.AcceptLossSince)
	return sendDeviceOrder(ctx, r, m.ID, q.OperatorWord, acceptLoss)
}
