package ceremony

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// This file has the mechanism that opens a ceremony of any kind. The caller of [Manager.Open]
// supplies a function named fill, which fills in the fields of the ceremony request that are specific to
// its kind. An open ceremony then waits for approvals, and is carried out by a [runner] on each node.
//
// A recipient is a node that receives secrets in a ceremony.

// Options holds the settings of a ceremony to be opened. Every field is optional, except for
// Threshold in an escrow.
//
// It is converted from the public type node.CeremonyOptions, so the two must have the same fields.
type Options struct {
	// ID makes the call idempotent: if a ceremony with this ID exists, it is returned unchanged. If
	// ID is zero, a random one is generated.
	ID fsm.CeremonyID

	Purpose string        // a short description for the approvers
	Reason  string        // the requester's explanation for the approvers
	Expires time.Duration // the ceremony's lifetime; 0 means defaultCeremonyTTL

	// Holders lists the holders of the new sharing, by default all members except Replaces. It is
	// required if the current sharing omits a member: see omittedMembers. In an export of the DKEK, it
	// lists the holders that write the files.
	Holders []dkek.NodeID
	// Threshold is the number of new shares that are needed to obtain the DKEK. For a sharing among
	// nodes, 0 means the lowest number that the policy allows, or the current one if that was raised.
	Threshold int

	// Node is the recipient in a provision, drill or key import. Zero means this node.
	Node dkek.NodeID
	// Successor, in a provision, announces a reshare with the given Holders and Threshold, which the
	// provision's approvals also cover. It implies NewDKEK: the successor replaces the sharing that the
	// provision uses, which must therefore be the current one.
	Successor bool
	// Replaces, in a provision, is the holder that the successor drops. It implies Successor.
	Replaces dkek.NodeID

	// Sharing, in a drill, is the sharing to test. Zero means the current one.
	Sharing fsm.SharingRef
	// Sample, in a drill, is the maximum number of key versions to sample. 0 means defaultDrillSampleSize.
	Sample int

	// NewDKEK, in a provision during a rekey, loads the new DKEK even if the keys have yet to be
	// rewrapped under it.
	NewDKEK bool
	// IfChanged, in a change of the operators, the policy or a key's approval rule, makes the call
	// return [local.ErrUnchanged] instead of opening a ceremony that would change nothing.
	IfChanged bool
	// Stolen, in a change of the operators, permits leaving an approval rule with too few approvers.
	Stolen bool

	// AcceptOutage permits a rekey to erase the last device that serves a key. AllowCollection permits
	// operators to download the files of an escrow through the API. Both are copied into the request.
	AcceptOutage, AllowCollection bool
	// NotLost and Step are copied into the request too, and require command version [fsm.PlainReasonSince].
	NotLost []string
	Step    fsm.StepRef
}

// Open opens a ceremony of the given kind. It builds a request from the latest replicated state, and
// calls fill to set the kind-specific fields. It then adds an entry from each recipient (see
// [Manager.prepareRecipients]), and signs and commits the request. If fill overwrites the Kind of the
// request, the ceremony has that kind instead.
//
// If fill fails because a reshare has superseded the sharing in its view, Open may call it again
// with a newer view and a new request.
func (m *Manager) Open(
	ctx context.Context, kind fsm.CeremonyKind, options Options,
	fill func(context.Context, *fsm.View, *fsm.CeremonyRequest) error,
) (*Info, error) {
	return m.openWithRecipients(ctx, kind, options,
		func(ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest) ([]dkek.NodeID, error) {
			return nil, fill(ctx, view, req)
		})
}

// openWithRecipients is like [Manager.Open], but fill also returns the recipients if they cannot be
// derived from the request and the options, as in a rewrap.
func (m *Manager) openWithRecipients(
	ctx context.Context, kind fsm.CeremonyKind, options Options,
	fill func(context.Context, *fsm.View, *fsm.CeremonyRequest) ([]dkek.NodeID, error),
) (*Info, error) {
	if err := m.checkFieldsSupported(ctx, options); err != nil {
		return nil, err
	}
	view, err := m.node.LatestView(ctx)
	if err != nil {
		return nil, err
	}
	if _, ok := view.Cluster(); !ok {
		return nil, local.ErrNoCluster
	}
	if _, exists := view.Ceremony(options.ID); exists {
		// This call is a retry. The first call may have failed before its audit record reached the audit
		// sinks, the external destinations of such records.
		if err := m.node.AwaitAudit(ctx); err != nil {
			return nil, err
		}
		return m.Get(ctx, options.ID)
	}

	nodeKey := m.node.CurrentKey()
	req := m.newCeremonyRequest(view, kind, options, nodeKey)
	if err := refuseMarkers(req); err != nil {
		return nil, err
	}
	if err := m.node.Failpoint(ctx, "viewed"); err != nil {
		return nil, err
	}

	recipients, err := fill(ctx, view, req)
	hasNodeSteps := kindSpecs[kind].step != nil
	if err != nil && hasNodeSteps {
		// If the nodes have work to do in the ceremony, fill may have queried the holders about their
		// shares. If a reshare has completed since view was read, the holders may have erased those
		// shares, which makes the error spurious. Start again in that case.
		if _, superseded := m.latestViewIfSuperseded(ctx, view); superseded {
			return m.openWithRecipients(ctx, kind, options, fill)
		}
	}
	if errors.Is(err, local.ErrTooFewShares) {
		return nil, fmt.Errorf("%w: %s", err, m.shareShortageAdvice(ctx))
	}
	if err != nil {
		return nil, err
	}
	if options.IfChanged && survey.IsNoOp(view, req) {
		return nil, local.ErrUnchanged
	}

	if req.Recipients, err = m.prepareRecipients(ctx, options, req, recipients); err != nil {
		return nil, err
	}
	if err := refuseLostDevices(view, req); err != nil {
		return nil, err
	}
	if err := m.commitCeremonyRequest(ctx, view, nodeKey, req); err != nil {
		return nil, err
	}

	// The result of Get can include warnings for the approvers, for example during a rekey. Poll the
	// members, so that those warnings are up to date.
	if survey.MayHaveWarnings(view, req) {
		m.survey.Refresh(ctx, view)
	}
	return m.Get(ctx, req.Ceremony)
}

// checkFieldsSupported returns an error if options has a field that the cluster's command version cannot store.
func (m *Manager) checkFieldsSupported(ctx context.Context, options Options) error {
	switch {
	case len(options.NotLost) > 0:
		return m.node.RequireCommandVersion(ctx, fsm.PlainReasonSince, "--not-lost")
	case options.Step != fsm.StepRef{}:
		return m.node.RequireCommandVersion(ctx, fsm.PlainReasonSince, "plan_step")
	}
	return nil
}

// refuseMarkers returns an error if req has format 1, and a marker in its reason would grant a permission that its
// fields do not. Every member honours the markers of that format, so the only way to ignore one is not to open the
// ceremony.
func refuseMarkers(req *fsm.CeremonyRequest) error {
	// With --accept-outage, the nodectl of 0.8.0 sets the field where it applies, but also adds the marker to every
	// step of a rekey. The marker permits nothing in a rewrap.
	if req.AcceptsOutage() && !req.AcceptOutage && req.Kind != fsm.CeremonyRewrap {
		return cause.OutageInReason.Wrap(local.BadRequest("a reason cannot accept an outage"))
	}
	if len(req.NotLostSerials()) > len(req.NotLost) {
		return cause.NotLostInReason.Wrap(local.BadRequest("a reason cannot declare that a device is not lost"))
	}
	return nil
}

// newCeremonyRequest returns a request with the fields that all kinds of ceremony have in common. view must
// contain a cluster.
func (m *Manager) newCeremonyRequest(
	view *fsm.View, kind fsm.CeremonyKind, options Options, nodeKey *local.NodeKey,
) *fsm.CeremonyRequest {
	cluster, _ := view.Cluster()
	req := &fsm.CeremonyRequest{
		Format:      view.RequestFormat(),
		Cluster:     cluster.ID,
		Incarnation: cluster.Incarnation,
		Ceremony:    options.ID,
		Kind:        kind,
		Purpose:     options.Purpose,
		Reason:      options.Reason,
		Opener:      nodeKey.Holder(m.node.ID()),
		Expires:     m.node.ComputeExpiry(view, cmp.Or(options.Expires, defaultCeremonyTTL), fsm.MaxCeremonyTTL),
		Govern:      cluster.Operators.Ref(), // the operator set that is to approve the request

		AcceptOutage:    options.AcceptOutage,
		AllowCollection: options.AllowCollection,
		NotLost:         options.NotLost,
		Step:            options.Step,
	}
	if req.Ceremony == (fsm.CeremonyID{}) {
		rand.Read(req.Ceremony[:])
	}
	return req
}

// commitCeremonyRequest signs and commits req, which was built from view. nodeKey is the key that
// req names as the opener's.
func (m *Manager) commitCeremonyRequest(
	ctx context.Context, view *fsm.View, nodeKey *local.NodeKey, req *fsm.CeremonyRequest,
) error {
	body, err := fsm.SignCeremonyRequest(nodeKey.Signer, req)
	if err != nil {
		return err
	}
	if err := m.node.Failpoint(ctx, "prepared"); err != nil {
		return err
	}
	if _, err := m.node.ProposeAsSelf(ctx, body); err != nil {
		return m.explainConflict(ctx, view, req, err)
	}
	return m.node.Failpoint(ctx, "opened")
}

// prepareRecipients returns an entry from each recipient, that is, from each node that will receive
// secrets in the ceremony. An entry is a signed [fsm.RecipientStatement], which names the node's
// encryption key and device.
//
// The recipients are the new holders if req has a dealing plan, and options.Node if the kind has a
// single recipient. Otherwise they are the nodes in recipients, which may be empty.
func (m *Manager) prepareRecipients(
	ctx context.Context, options Options, req *fsm.CeremonyRequest, recipients []dkek.NodeID,
) ([]fsm.Signed, error) {
	spec := kindSpecs[req.Kind]
	prepare := PrepareRequest{
		Ceremony:     req.Ceremony,
		Incarnation:  req.Incarnation,
		Epoch:        req.Source.Epoch,
		Attempt:      req.Source.Attempt,
		Scratch:      spec.destination == intoScratchDevice,
		KeyImport:    spec.destination == intoKeySlots,
		InHostMemory: spec.destination == intoHostMemory,
	}
	switch {
	case req.Plan != nil:
		prepare.Epoch, prepare.Attempt = req.Plan.Epoch, req.Plan.Attempt
		for _, holder := range req.Plan.Holders {
			recipients = append(recipients, holder.Node)
		}
	case spec.singleRecipient:
		recipients = []dkek.NodeID{cmp.Or(options.Node, m.node.ID())}
	}
	// If req imports a DKEK from share files and states its check value, pass that on. A recipient's
	// device may have that DKEK already, and may then not need to be erased.
	if kcv := importedKCV(req); kcv != (dkek.KCV{}) {
		prepare.ImportedKCV = kcv[:]
	}

	// A recipient's own device is normally erased to load the DKEK, so no other member may be using it.
	if !prepare.Scratch && !prepare.KeyImport && !prepare.InHostMemory {
		if err := device.CheckRecipientsNotShared(m.node.View(), recipients, req); err != nil {
			return nil, err
		}
	}
	entries, err := m.requestEntries(ctx, prepare, recipients)
	if err != nil {
		return nil, err
	}
	if prepare.Scratch {
		for _, entry := range entries {
			if err := m.checkCanRunTests(req, entry); err != nil {
				return nil, err
			}
		}
	}
	return entries, nil
}

// checkCanRunTests returns an error if a recipient's entry shows that it cannot run the tests of req, a drill or a
// reshare. A node without a scratch device can take part in a reshare, and test its share in a later drill.
func (m *Manager) checkCanRunTests(req *fsm.CeremonyRequest, signedEntry fsm.Signed) error {
	var entry fsm.RecipientStatement
	if err := signedEntry.DecodeUnverified(&entry); err != nil {
		return err
	}
	view := m.node.View()
	name := m.memberNameOrID(view, entry.Node.Node)
	isDrill, inMemory := req.Kind == fsm.CeremonyDrill, entry.DeviceKind == hostDeviceInfo.Kind
	source, ok := view.Sharing(req.Source.Epoch, req.Source.Attempt)
	testsNewShares := ok && source.Status == fsm.SharingStaged

	refusal := &fsm.Error{Code: fsm.WrongState}
	switch {
	case isDrill && entry.DeviceKind == fsm.NoDevice:
		refusal.Message = name + " has no scratch device that is usable for a drill (see its log): " +
			"plug in its spare, configure one with the scratch setting, or specify a node that has one"
	case inMemory && isDrill && !testsNewShares:
		refusal.Message = describeDeviceNeeded(name, "a drill")
	default:
		return nil
	}
	return refusal
}
