package ceremony

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/share"
)

// This file implements two calls between members that are needed to open a ceremony.
//
// With [MethodPrepare], the node that opens the ceremony (the opener) obtains an entry from each recipient,
// a node that is to receive shares or keys. An entry is a signed [fsm.RecipientStatement]. It names a new
// encryption key (the recipient key) and the device that the recipient will use. The entries become part
// of the ceremony request, so the operators approve exactly where the secrets go. A recipient may refuse
// to provide an entry, for example if its device cannot load the DKEK.
//
// With [MethodShareState], a node finds out which holders could supply their shares at the moment.

const (
	// MethodPrepare is the call that requests a recipient's entry for one ceremony.
	MethodPrepare = "ceremony.prepare"
	// MethodShareState is the call that queries whether a holder can read its share.
	MethodShareState = "share.state"
)

// A PrepareRequest is the body of a [MethodPrepare] call.
type PrepareRequest struct {
	Ceremony    fsm.CeremonyID `cbor:"1,keyasint"`
	Incarnation uint64         `cbor:"2,keyasint"`

	// Epoch and Attempt identify the new sharing if the ceremony deals shares to nodes. In other ceremonies,
	// they identify the sharing whose shares are released, if there is one.
	Epoch   uint64 `cbor:"3,keyasint"`
	Attempt uint64 `cbor:"4,keyasint"`

	// The opener sets at most one of the next three fields. If it sets none, the recipient is to
	// load the DKEK into its own device.
	Scratch      bool `cbor:"5,keyasint,omitempty"` // the DKEK goes into a scratch device
	KeyImport    bool `cbor:"6,keyasint,omitempty"` // keys go into the recipient's own device
	InHostMemory bool `cbor:"7,keyasint,omitempty"` // the DKEK is combined in memory, without a device

	// ImportedKCV is the check value of the DKEK that the ceremony imports, if there is one and its
	// check value is known. It is sent since command version 12.
	ImportedKCV []byte `cbor:"8,keyasint,omitempty"`
}

type prepareResponse struct {
	Entry fsm.Signed `cbor:"1,keyasint"` // an [fsm.RecipientStatement]
}

// handlePrepare handles a [MethodPrepare] call.
func (m *Manager) handlePrepare(ctx context.Context, _ *fsm.Member, req PrepareRequest) (prepareResponse, error) {
	entry, err := m.prepareEntry(ctx, req)
	return prepareResponse{entry}, err
}

// prepareEntry generates and stores a recipient key for a ceremony, and returns the entry that announces
// it, signed with the node key.
//
// A repeated request for the same ceremony checks the device again, and normally returns the same entry.
// It gets a new entry if the recipient key has been wiped, or if the node key has been rotated.
func (m *Manager) prepareEntry(ctx context.Context, req PrepareRequest) (fsm.Signed, error) {
	nodeKey := m.node.CurrentKey()
	self := nodeKey.Holder(m.node.ID()) // this node's ID and the fingerprint of its node key
	statement := fsm.RecipientStatement{
		Cluster:     m.node.ClusterID(),
		Incarnation: req.Incarnation,
		Ceremony:    req.Ceremony,
		Epoch:       req.Epoch,
		Attempt:     req.Attempt,
		Node:        self,
		Public:      nodeKey.SPKI,
	}
	target, err := m.selectTargetDevice(ctx, req)
	if err != nil {
		return fsm.Signed{}, err
	}
	statement.DeviceKind, statement.DeviceSerial = target.Kind, target.Serial
	if len(target.Certificate) <= fsm.MaxDeviceCertBytes { // a larger one would invalidate the entry
		statement.Certificate = target.Certificate
	}

	m.wipeStalePreparedKeys(m.node.View())
	m.mu.Lock()
	defer m.mu.Unlock()
	existing := m.recipientKeys[req.Ceremony]
	if existing != nil && existing.signedAs == self {
		return existing.statement, nil
	}
	if _, exists := m.node.View().Ceremony(req.Ceremony); exists {
		return fsm.Signed{}, &fsm.Error{Code: fsm.Exists, Message: "this ceremony is already open"}
	}
	if len(m.recipientKeys) >= maxRecipientKeys {
		return fsm.Signed{}, &fsm.Error{
			Code:    fsm.TooMany,
			Message: "too many ceremonies are being prepared: try again in ten minutes",
		}
	}

	key, err := dkek.NewRecipientKey(dkek.HybridSuite())
	if err != nil {
		return fsm.Signed{}, err
	}
	statement.Key = key.Public()
	entry, err := fsm.SignStatement(nodeKey.Signer, fsm.DomainRecipient, &statement)
	if err != nil {
		key.Wipe()
		return fsm.Signed{}, err
	}
	if existing != nil {
		// The existing entry was signed with a previous node key, and its ceremony was not opened.
		existing.key.Wipe()
	}
	m.recipientKeys[req.Ceremony] = &preparedRecipient{
		key:       key,
		statement: entry,
		signedAs:  self,
		createdAt: m.node.Now(),
	}
	return entry, nil
}

// selectTargetDevice returns the device that this node's entry is to name. If the ceremony would load
// the DKEK into the node's own device, it also checks that the device needs the DKEK and can load it.
func (m *Manager) selectTargetDevice(ctx context.Context, req PrepareRequest) (hsm.Info, error) {
	if req.InHostMemory {
		return hostDeviceInfo, nil // a placeholder that stands for this process's memory
	}
	if req.Scratch {
		info, err := m.scratch.identifyDevice(ctx)
		if errors.Is(err, errScratchBusy) {
			err = &fsm.Error{Code: fsm.WrongState, Message: api.Plain(hints.Explain(err))}
		}
		return info, err
	}

	info, err := m.device.Info(ctx)
	if err != nil {
		name := m.node.Name()
		return info, cause.DeviceBroken.Wrap(
			local.WrongState("the device of %s does not respond: %s", name, api.Plain(hints.Explain(err))), name)
	}
	if req.KeyImport {
		return info, nil
	}
	err = m.checkOwnDeviceCanLoadDKEK(ctx, req, info)
	return info, err
}

// checkOwnDeviceCanLoadDKEK returns an error if this node's device, which info describes, does not need the
// DKEK or cannot safely load it.
func (m *Manager) checkOwnDeviceCanLoadDKEK(ctx context.Context, req PrepareRequest, info hsm.Info) error {
	if len(m.device.Capabilities().Types) == 0 { // the device supports no key types
		return m.device.CannotGenerateError()
	}
	if err := m.checkDeviceNeedsDKEK(ctx); err != nil {
		return err
	}
	// A device may already have the DKEK that the ceremony imports, along with keys that the cluster is
	// to take over. Such a device is left as it is, so there is nothing more to check.
	hasImportedKCV := len(req.ImportedKCV) == len(dkek.KCV{})
	if hasImportedKCV && m.device.IsPreservedByImport(ctx, dkek.KCV(req.ImportedKCV)) {
		return nil
	}
	// During a rekey, a software device changes its DKEK without being erased. Check only that the rekey
	// no longer needs the device's copy of the former DKEK.
	if m.device.CanRekeyInPlace(ctx) {
		return deviceRefusalError(ctx, m.device.CheckDKEKErasable(ctx, info))
	}
	// Any other device will be erased. Check that the PINs for that are available, and that nothing would
	// be lost.
	if err := m.checkCanInitialise(ctx); err != nil {
		return err
	}
	return deviceRefusalError(ctx, m.device.CheckSafeToErase(ctx))
}

// deviceRefusalError converts the result of a device check into the error, if any, with which the
// node refuses to provide an entry.
//
// The node refuses if the check shows that the ceremony would be aborted, or if there is a problem
// with the PIN, so that the operators do not approve a ceremony that cannot succeed. Other errors
// may be transient, and are ignored unless ctx is done. The runner repeats the check before it
// changes the device.
func deviceRefusalError(ctx context.Context, err error) error {
	var abortErr *approval.AbortError
	switch {
	case errors.As(err, &abortErr):
		return &fsm.Error{Code: fsm.WrongState, Message: abortErr.Detail}
	case device.IsPINError(err):
		return &fsm.Error{Code: fsm.WrongState, Message: api.Plain(hints.Explain(err))}
	}
	return ctx.Err()
}

// checkDeviceNeedsDKEK returns an error if this node's device already has the cluster's DKEK, because
// sending shares to it would be a risk without benefit. It returns nil if the cluster has no DKEK yet.
//
// It also returns an error if a problem with the PIN prevents a login to the device. The device cannot be
// inspected then, but may still hold the DKEK and every key, so it must not be erased.
//
// The check applies only before a ceremony is opened. A provision that is already open and finds the
// DKEK in the device is handled by [runner.provisionOwnDevice].
func (m *Manager) checkDeviceNeedsDKEK(ctx context.Context) error {
	current, ok := m.node.View().ProvenSharing()
	if !ok {
		return nil
	}
	if err := m.device.CheckNotLocked(ctx); err != nil {
		return cause.DeviceLockedWithKeys.Wrap(local.WrongState(
			"the device of %s is locked, but may still hold its keys (%.200s)", m.node.Name(), api.Plain(err.Error())))
	}
	if !m.device.HasDKEK(ctx, current.KCV) {
		return nil
	}
	name := m.node.Name()
	return cause.AlreadyProvisioned.Wrap(local.WrongState("the device of %s already has the DKEK", name), name)
}

// requestEntries obtains an entry from each recipient, and returns the entries in the same order. It
// stops at the first recipient that provides none.
func (m *Manager) requestEntries(
	ctx context.Context, req PrepareRequest, recipients []dkek.NodeID,
) ([]fsm.Signed, error) {
	var entries []fsm.Signed
	for _, id := range recipients {
		var resp prepareResponse
		var err error
		isSelf := id == m.node.ID()
		if isSelf {
			resp.Entry, err = m.prepareEntry(ctx, req)
		} else {
			err = m.callMember(ctx, id, MethodPrepare, req, &resp)
		}
		if err != nil {
			name := m.memberNameOrID(m.node.View(), id)
			unreachable := ctx.Err() == nil && !isSelf && !local.IsPeerResponse(err)
			if unreachable {
				const hasSideEffects = false // the call may have created an entry, but an unused one is harmless
				err = local.NoResponseError(m.node.View(), id, hasSideEffects, err)
			}
			return nil, fmt.Errorf("node: open ceremony: %s cannot take part: %w", name, err)
		}
		entries = append(entries, resp.Entry)
	}
	return entries, nil
}

// callMember calls another member, with a timeout based on [PeerCallTimeout].
//
// Embedded nodes may store their state in the Raft log of their host program. If a member's host is not a
// server of that Raft cluster, the member could still respond, but could not commit a record of what it
// does. callMember refuses to call such a member.
func (m *Manager) callMember(ctx context.Context, id dkek.NodeID, method string, req, resp any) error {
	if member, ok := m.node.View().Member(id); ok && m.node.IsAbsentFromHostLog(member) {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
			"%s is not in the host program's Raft cluster: specify other members, or wait until it rejoins",
			member.Name)}
	}
	ctx, cancel := context.WithTimeout(ctx, m.node.ScaleTimeout(PeerCallTimeout))
	defer cancel()
	return m.node.CallMember(ctx, id, method, req, resp)
}

// A shareStateRequest is the body of a [MethodShareState] call. It identifies a sharing.
type shareStateRequest struct {
	Epoch       uint64    `cbor:"1,keyasint"`
	Attempt     uint64    `cbor:"2,keyasint"`
	SharingHash dkek.Hash `cbor:"3,keyasint"`
}

type shareStateResponse struct {
	Readable bool `cbor:"1,keyasint"` // the holder has just unsealed its share of that sharing
}

// handleShareState handles a [MethodShareState] call.
func (m *Manager) handleShareState(
	_ context.Context, _ *fsm.Member, req shareStateRequest,
) (shareStateResponse, error) {
	return shareStateResponse{Readable: m.canUnsealShare(req)}, nil
}

// canUnsealShare reports whether this node can read and decrypt its share of the requested sharing.
func (m *Manager) canUnsealShare(req shareStateRequest) bool {
	return m.shares.IsReadable(share.Name{Epoch: req.Epoch, Attempt: req.Attempt}, req.SharingHash)
}

// IsShareReadable queries whether a holder, which may be this node, can read its share of a sharing.
// It returns an error if the call to the holder fails.
func (m *Manager) IsShareReadable(ctx context.Context, sharing *fsm.SharingRow, holder dkek.NodeID) (bool, error) {
	req := shareStateRequest{sharing.Plan.Epoch, sharing.Plan.Attempt, sharing.Hash}
	if holder == m.node.ID() {
		return m.canUnsealShare(req), nil
	}
	var resp shareStateResponse
	err := m.callMember(ctx, holder, MethodShareState, req, &resp)
	return resp.Readable, err
}

// queryAvailableHolders queries all holders of a sharing concurrently. It returns those that are
// available, meaning that they respond and can read their shares, in the order of the dealing plan.
func (m *Manager) queryAvailableHolders(ctx context.Context, sharing *fsm.SharingRow) []dkek.Holder {
	isAvailable := make([]bool, len(sharing.Plan.Holders))
	done := make(chan struct{})
	for i, holder := range sharing.Plan.Holders {
		go func() {
			defer func() { done <- struct{}{} }()
			readable, err := m.IsShareReadable(ctx, sharing, holder.Node)
			isAvailable[i] = err == nil && readable
		}()
	}
	for range sharing.Plan.Holders {
		<-done
	}

	var available []dkek.Holder
	for i, holder := range sharing.Plan.Holders {
		if isAvailable[i] {
			available = append(available, holder)
		}
	}
	return available
}

// checkSharesAvailable returns an error if fewer holders of a sharing are available than its
// threshold.
func (m *Manager) checkSharesAvailable(ctx context.Context, sharing *fsm.SharingRow) *fsm.Error {
	available := len(m.queryAvailableHolders(ctx, sharing))
	threshold := sharing.Plan.Threshold
	if available >= threshold {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
		"not enough DKEK shares: %s available, but the threshold is %d: %s",
		words.Count(available, "holder is", "holders are"), threshold, m.shareShortageAdvice(ctx))}
}

// shareShortageAdvice returns advice for the operator after too few holders were available. It
// queries the members again, since the advice depends on whether the shares are lost or only
// unreachable.
func (m *Manager) shareShortageAdvice(ctx context.Context) string {
	facts := m.survey.CollectVerifiedFacts(ctx, m.node.View()) // the holders read their shares again
	if stillTooFew := facts.DescribeShareShortage() != ""; stillTooFew {
		return facts.RecoveryAdvice()
	}
	return "try again when more holders respond"
}

// CheckCanReprovision returns an error if too few holders are available to load the DKEK into this
// node's device again. It is called before the device is wiped. Other devices that have the DKEK are
// no substitute for the shares, because a device does not export its DKEK.
func (m *Manager) CheckCanReprovision(ctx context.Context) error {
	var shortageErr *fsm.Error
	// If a reshare completes during the check, the holders erase the shares that it queries. The check is
	// then repeated with the new sharing.
	err := m.retryIfSuperseded(ctx, m.node.View(), func(view *fsm.View) (passed bool) {
		if current, ok := view.ProvenSharing(); ok {
			shortageErr = m.checkSharesAvailable(ctx, current)
		}
		return shortageErr == nil
	})
	if shortageErr != nil {
		shortageErr.Message = "nothing was erased, because reprovisioning would fail: " + shortageErr.Message
		return shortageErr
	}
	return err
}
