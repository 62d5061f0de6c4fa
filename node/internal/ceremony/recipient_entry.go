package ceremony

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/share"
)

const (
	// MethodPrepare asks a recipient for its signed key for one ceremony.
	MethodPrepare = "ceremony.prepare"
	// MethodShareState asks a holder whether it can read its share.
	MethodShareState = "share.state"
)

// PrepareRequest asks a recipient for its entry in an Open.
type PrepareRequest struct {
	Ceremony     fsm.CeremonyID `cbor:"1,keyasint"`
	Incarnation  uint64         `cbor:"2,keyasint"`
	Epoch        uint64         `cbor:"3,keyasint"`
	Attempt      uint64         `cbor:"4,keyasint"`
	Scratch      bool           `cbor:"5,keyasint,omitempty"` // a scratch device, not the node's own
	KeyImport    bool           `cbor:"6,keyasint,omitempty"` // the node's own device, which gets keys and no shares
	InHostMemory bool           `cbor:"7,keyasint,omitempty"` // no device: the host puts the DKEK together
	ImportedKCV  []byte         `cbor:"8,keyasint,omitempty"` // the KCV of a DKEK that is imported; since version 12
}

type prepareResponse struct {
	Entry fsm.Signed `cbor:"1,keyasint"` // an fsm.RecipientStatement
}

// handlePrepare makes a key pair for one ceremony and signs its public half with the node's own
// key. A repeated request gets the same answer.
func (c *Manager) handlePrepare(ctx context.Context, _ *fsm.Member, q PrepareRequest) (prepareResponse, error) {
	entry, err := c.prepareEntry(ctx, q)
	return prepareResponse{entry}, err
}

func (c *Manager) prepareEntry(ctx context.Context, q PrepareRequest) (fsm.Signed, error) {
	own := c.node.CurrentKey()
	statement := fsm.RecipientStatement{
		Cluster: c.node.ClusterID(), Incarnation: q.Incarnation, Ceremony: q.Ceremony, Epoch: q.Epoch, Attempt: q.Attempt,
		Node: own.Holder(c.node.ID()), Public: own.SPKI,
	}
	target, err := c.selectTargetDevice(ctx, q)
	if err != nil {
		return fsm.Signed{}, err
	}
	statement.DeviceKind, statement.DeviceSerial = target.Kind, target.Serial
	if len(target.Certificate) <= fsm.MaxDeviceCertBytes {
		statement.Certificate = target.Certificate
	}
	c.wipeStalePreparedKeys(c.node.View())
	c.mu.Lock()
	defer c.mu.Unlock()
	if k := c.recipientKeys[q.Ceremony]; k != nil && k.signedAs == own.Holder(c.node.ID()) {
		return k.entry, nil
	}
	if _, exists := c.node.View().Ceremony(q.Ceremony); exists {
		return fsm.Signed{}, &fsm.Error{Code: fsm.Exists, Message: "this ceremony is open already"}
	}
	if len(c.recipientKeys) >= maxRecipientKeys {
		return fsm.Signed{}, &fsm.Error{Code: fsm.TooMany, Message: "too many ceremonies are being prepared: try again in ten minutes"}
	}
	key, err := dkek.NewRecipientKey(dkek.HybridSuite())
	if err != nil {
		return fsm.Signed{}, err
	}
	statement.Key = key.Public()
	entry, err := fsm.SignStatement(own.Signer, fsm.DomainRecipient, &statement)
	if err != nil {
		key.Wipe()
		return fsm.Signed{}, err
	}
	if k := c.recipientKeys[q.Ceremony]; k != nil { // signed before this node's key was rotated, and never opened
		k.key.Wipe()
	}
	c.recipientKeys[q.Ceremony] = &preparedRecipient{key: key, entry: entry, signedAs: own.Holder(c.node.ID()), createdAt: c.node.Now()}
	return entry, nil
}

// selectTargetDevice is the device that this node would fill: a scratch device, or its own if that needs
// shares and can take them. For an import it is its own.
func (c *Manager) selectTargetDevice(ctx context.Context, q PrepareRequest) (hsm.Info, error) {
	if q.InHostMemory {
		return hostDeviceInfo, nil
	}
	if q.Scratch {
		info, err := c.scratch.identifyDevice(ctx)
		if errors.Is(err, errScratchBusy) {
			err = &fsm.Error{Code: fsm.WrongState, Message: api.Plain(err.Error())}
		}
		return info, err
	}
	info, err := c.device.Info(ctx)
	if err != nil {
		name := c.node.Name()
		return info, &fsm.Error{Code: fsm.WrongState,
			Message: fmt.Sprintf("the device of %s does not answer: %s: repair or replace it, and see nodectl device info --node %s",
				name, api.Plain(err.Error()), name)}
	}
	if q.KeyImport {
		return info, nil
	}
	if len(c.device.Capabilities().Types) == 0 {
		return info, c.device.CannotGenerateError()
	}
	if err := c.checkDeviceNeedsDKEK(ctx); err != nil {
		return info, err
	}
	if len(q.ImportedKCV) == len(dkek.KCV{}) && c.device.IsPreservedByImport(ctx, dkek.KCV(q.ImportedKCV)) {
		return info, nil
	}
	if c.device.CanRekeyInPlace(ctx) {
		return info, deviceRefusalError(ctx, c.device.CheckMayLoseDKEK(ctx, info))
	}
	if err := c.checkCanInitialise(ctx); err != nil {
		return info, err
	}
	return info, deviceRefusalError(ctx, c.device.CheckSafeToErase(ctx))
}

// deviceRefusalError refuses a device if err says that something in it would be lost, so that nobody approves a ceremony
// which must fail. If the device does not answer now, its runner checks it later.
func deviceRefusalError(ctx context.Context, err error) error {
	var holds *approval.AbortError
	switch {
	case errors.As(err, &holds):
		return &fsm.Error{Code: fsm.WrongState, Message: holds.Detail}
	case device.IsPINError(err):
		return &fsm.Error{Code: fsm.WrongState, Message: api.Plain(err.Error())}
	}
	return ctx.Err()
}

// checkDeviceNeedsDKEK refuses shares for a device that has the cluster's DKEK already: each share that is
// sent is a risk, and here it would gain nothing. It also refuses a device to which nobody can
// log in: it may have the DKEK and every key, and is not initialised as nobody can see what it
// holds. An open provision whose device was filled meanwhile is not checked here: its runner
// goes on by itself.
func (c *Manager) checkDeviceNeedsDKEK(ctx context.Context) error {
	proven, ok := c.node.View().ProvenSharing()
	if !ok {
		return nil
	}
	if err := c.device.CheckNotLocked(ctx); err != nil {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
			"the device of %s is locked, and may hold all that it held: on that node, nodectl device enter pin, or device pin unblock; "+
				"only where PIN and SO-PIN are lost: stop the node, "+
				"erase the device by hand (delete a software device's file, reset a token with its own tool), start, and replace again (%.200s)",
			c.node.Name(), api.Plain(err.Error()))}
	}
	if !c.device.HasDKEK(ctx, proven.KCV) {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
		"the device of %s has the DKEK already: there is nothing to do; to start it afresh, wipe it first: "+
			"nodectl device wipe --node %[1]s; to drop a lost node's share: nodectl dkek reshare", c.node.Name())}
}

// requestEntries asks every recipient for its entry, in the order given.
func (c *Manager) requestEntries(ctx context.Context, q PrepareRequest, recipients []dkek.NodeID) ([]fsm.Signed, error) {
	var entries []fsm.Signed
	for _, id := range recipients {
		var answer prepareResponse
		var err error
		if id == c.node.ID() {
			answer.Entry, err = c.prepareEntry(ctx, q)
		} else {
			err = c.callMember(ctx, id, MethodPrepare, q, &answer)
		}
		name := c.memberNameOrID(c.node.View(), id)
		if err != nil && ctx.Err() == nil && id != c.node.ID() && !local.IsPeerResponse(err) {
			err = local.NoResponseError(c.node.View(), id, false, err)
		}
		if err != nil {
			return nil, fmt.Errorf("node: open ceremony: %s cannot take part: %w", name, err)
		}
		entries = append(entries, answer.Entry)
	}
	return entries, nil
}

// callMember calls another node, and waits for PeerCallTimeout at most. It does not ask an absent member,
// which could answer but not record what it does.
func (c *Manager) callMember(ctx context.Context, id dkek.NodeID, method string, question, answer any) error {
	if m, ok := c.node.View().Member(id); ok && c.node.IsAbsentFromHostLog(m) {
		return &fsm.Error{
			Code:    fsm.WrongState,
			Message: fmt.Sprintf("the host's log has no server of %s: name the other members, or wait until it is back", m.Name),
		}
	}
	ctx, cancel := context.WithTimeout(ctx, c.node.ScaleTimeout(PeerCallTimeout))
	defer cancel()
	return c.node.CallMember(ctx, id, method, question, answer)
}

// shareStateRequest asks a holder whether it can give its share now.
type shareStateRequest struct {
	Epoch       uint64    `cbor:"1,keyasint"`
	Attempt     uint64    `cbor:"2,keyasint"`
	SharingHash dkek.Hash `cbor:"3,keyasint"`
}

type shareStateResponse struct {
	Readable bool `cbor:"1,keyasint"`
}

// handleShareState unseals the share to check that it can be read.
func (c *Manager) handleShareState(_ context.Context, _ *fsm.Member, q shareStateRequest) (shareStateResponse, error) {
	return shareStateResponse{Readable: c.canUnsealShare(q)}, nil
}

func (c *Manager) canUnsealShare(q shareStateRequest) bool {
	bundle, _, err := c.shares.Unseal(share.Name{Epoch: q.Epoch, Attempt: q.Attempt}, q.SharingHash)
	if err != nil {
		return false
	}
	bundle.Wipe()
	return true
}

// IsShareReadable asks a holder whether it can read its share of a sharing now.
func (c *Manager) IsShareReadable(ctx context.Context, sharing *fsm.SharingRow, holder dkek.NodeID) (bool, error) {
	q := shareStateRequest{sharing.Plan.Epoch, sharing.Plan.Attempt, sharing.Hash}
	if holder == c.node.ID() {
		return c.canUnsealShare(q), nil
	}
	var answer shareStateResponse
	err := c.callMember(ctx, holder, MethodShareState, q, &answer)
	return answer.Readable, err
}

// queryAvailableHolders returns the holders of a sharing that can give their share now.
func (c *Manager) queryAvailableHolders(ctx context.Context, sharing *fsm.SharingRow) []dkek.Holder {
	good := make([]bool, len(sharing.Plan.Holders))
	done := make(chan struct{})
	for i, h := range sharing.Plan.Holders {
		go func() {
			defer func() { done <- struct{}{} }()
			readable, err := c.IsShareReadable(ctx, sharing, h.Node)
			good[i] = err == nil && readable
		}()
	}
	for range sharing.Plan.Holders {
		<-done
	}
	var holders []dkek.Holder
	for i, h := range sharing.Plan.Holders {
		if good[i] {
			holders = append(holders, h)
		}
	}
	return holders
}

// checkSharesAvailable returns an error if fewer holders can give their share than it takes to fill a
// device.
func (c *Manager) checkSharesAvailable(ctx context.Context, sharing *fsm.SharingRow) *fsm.Error {
	able, t := len(c.queryAvailableHolders(ctx, sharing)), sharing.Plan.Threshold
	if able >= t {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("%s reached that can give a share, and it takes %d: %s",
		words.Count(able, "holder was", "holders were"), t, c.shareShortageAdvice(ctx))}
}

// shareShortageAdvice says what to do after too few holders could give their share.
func (c *Manager) shareShortageAdvice(ctx context.Context) string {
	if facts := c.survey.Verified(ctx, c.node.View()); facts.Shortage() != "" {
		return facts.Advice()
	}
	return "try again when more holders answer"
}

// CheckCanReprovision refuses to erase this node's device if too few holders can give their share to fill
// it again. Other devices do not help: none gives out the DKEK, and a blob is useless without
// it.
func (c *Manager) CheckCanReprovision(ctx context.Context) error {
	var refused *fsm.Error
	err := c.retryIfSuperseded(ctx, c.node.View(), func(view *fsm.View) bool {
		if proven, ok := view.ProvenSharing(); ok {
			refused = c.checkSharesAvailable(ctx, proven)
		}
		return refused == nil
	})
	if refused != nil {
		refused.Message = "nothing was erased, as nobody could fill the device again: " + refused.Message
		return refused
	}
	return err
}
