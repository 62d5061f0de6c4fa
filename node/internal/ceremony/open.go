package ceremony

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/survey"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// This file opens ceremonies. [Manager.Open] does the work that all kinds have in common. Its caller
// supplies a function named fill, which fills in the fields of the ceremony request that are specific to
// its kind. An open ceremony then waits for approvals, and is carried out by a [runner] on each node.
//
// A create is the ceremony that gives the cluster its first DKEK. The current sharing is the one that
// [fsm.View.ProvenSharing] returns. A rekey replaces the DKEK, which is then called the former DKEK. A
// later ceremony, the rewrap, wraps the existing keys under the new DKEK.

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

	// Holders lists the holders of the new sharing, by default all members except Replaces. In an
	// export of the DKEK, it lists the holders that write the files.
	Holders []dkek.NodeID
	// Threshold is the number of new shares that are needed to obtain the DKEK. For a sharing among
	// nodes, 0 means the lowest number that the policy allows.
	Threshold int

	// Node is the recipient in a provision, drill or key import. Zero means this node.
	Node dkek.NodeID
	// Successor, in a provision, announces a subsequent reshare among Holders, which the same approvals
	// cover. That reshare replaces the sharing that the provision uses, which must therefore be the
	// current one. So during a rekey the device gets the new DKEK, as if NewDKEK were set.
	Successor bool
	// Replaces, in a provision, is the holder that the subsequent reshare drops. It implies Successor.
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

	// AcceptOutage permits a rekey to erase the last device that serves a key. AllowCollection permits
	// operators to download the files of an escrow through the API. Both are copied into the request.
	AcceptOutage, AllowCollection bool
}

// defaultDrillSampleSize is the size of a drill's sample of key versions if [Options.Sample] is 0.
const defaultDrillSampleSize = 10

// OpenCreate opens the ceremony that generates the cluster's first DKEK, deals its shares, and
// loads it into every holder's device.
func (m *Manager) OpenCreate(ctx context.Context, options Options) (*Info, error) {
	fill := func(ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest) error {
		if _, hasDKEK := view.ProvenSharing(); hasDKEK {
			return &fsm.Error{
				Code:    fsm.WrongState,
				Message: "there is a DKEK already, and no reshare changes it: to replace it, nodectl dkek rekey",
			}
		}
		var err error
		req.Plan, err = planGeneratedDKEK(view, options)
		return err
	}
	return m.Open(ctx, fsm.CeremonyCreate, options, fill)
}

// planGeneratedDKEK returns the dealing plan for a new DKEK, to which every holder contributes a
// random secret.
func planGeneratedDKEK(view *fsm.View, options Options) (*dkek.Plan, error) {
	plan, err := newDealingPlan(view, options)
	if err != nil {
		return nil, err
	}
	plan.Dealers = plan.Holders
	plan.Origin = dkek.Dealt // generated jointly, so that no holder knows the DKEK
	if plan.Threshold == 1 {
		plan.Origin = dkek.Single // each holder alone has the whole DKEK
	}
	return plan, nil
}

// OpenReshare opens a ceremony that replaces all shares with new shares of the same DKEK.
func (m *Manager) OpenReshare(ctx context.Context, options Options) (*Info, error) {
	return m.OpenReshareWithParent(ctx, options, nil /* parent */)
}

// OpenReshareWithParent is like [Manager.OpenReshare]. If parent is not nil, it refers to the
// provision that announced this reshare. The reshare then inherits that provision's approvals and
// expiry.
func (m *Manager) OpenReshareWithParent(ctx context.Context, options Options, parent *fsm.Cite) (*Info, error) {
	fill := func(ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest) error {
		if err := m.planReshare(ctx, view, req, options); err != nil {
			return err
		}
		req.Cites = parent
		if parent != nil {
			if provision, ok := view.Ceremony(parent.Ceremony); ok {
				req.Expires = provision.Expires
			}
		}
		return nil
	}
	return m.Open(ctx, fsm.CeremonyReshare, options, fill)
}

// planReshare sets req.Plan and req.Source for a reshare that is dealt by holders of the current
// sharing.
func (m *Manager) planReshare(
	ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest, options Options,
) (err error) {
	source, ok := view.ProvenSharing()
	if !ok {
		return local.NoDKEKError(view)
	}
	if req.Plan, err = planNextSharing(view, source, source.Plan.Origin, options); err != nil {
		return err
	}
	req.Source = source.Ref()
	req.Plan.Dealers, err = selectDealers(view, req, source, m.queryAvailableHolders(ctx, source))
	return err
}

// OpenProvision opens a ceremony that loads the DKEK into the device of options.Node. It returns an
// error if too few holders can supply their shares.
func (m *Manager) OpenProvision(ctx context.Context, options Options) (*Info, error) {
	fill := func(ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest) error {
		return m.planProvision(ctx, view, req, options)
	}
	return m.Open(ctx, fsm.CeremonyProvision, options, fill)
}

// planProvision checks that a provision is possible, and sets req.Source and req.Successor.
func (m *Manager) planProvision(ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest, options Options) error {
	source, ok := view.ProvenSharing()
	if !ok {
		return local.NoDKEKError(view)
	}
	hasSuccessor := options.Successor || options.Replaces != (dkek.NodeID{})

	// During a rekey, the keys can be restored only under the former DKEK until they have been
	// rewrapped. So the device gets that DKEK, unless the options call for the new one.
	wantsNewDKEK := options.NewDKEK || hasSuccessor
	if former, rekeying := view.FormerSharing(); rekeying && !wantsNewDKEK && view.NeedsFormer() {
		source = former
		if m.checkSharesAvailable(ctx, former) != nil {
			return &fsm.Error{
				Code: fsm.WrongState,
				Message: "the keys are not rewrapped yet, and too few holders of the former DKEK answer: " +
					"bring them back; or give the device the new DKEK, " +
					"with which it loads those keys only after their rewrap: " +
					"nodectl device replace --new-dkek --node NODE --reason TEXT",
			}
		}
	}

	if err := m.checkSharesAvailable(ctx, source); err != nil {
		return err
	}
	if err := m.checkProvisionOutage(ctx, view, cmp.Or(options.Node, m.node.ID()), req); err != nil {
		return err
	}
	req.Source = source.Ref()
	if !hasSuccessor {
		return nil
	}

	holders, threshold, err := resolveHoldersAndThreshold(view, options)
	if err != nil {
		return err
	}
	req.Successor = &fsm.Successor{Holders: holders, Threshold: threshold, Replaced: options.Replaces}
	return nil
}

// OpenDrill opens a ceremony that tests a sharing and a sample of the keys in the scratch device of
// options.Node.
func (m *Manager) OpenDrill(ctx context.Context, options Options) (*Info, error) {
	if options.Sample < 0 || options.Sample > fsm.MaxDrillSample {
		return nil, local.BadRequest("sample: want 1 to %d, or 0 for %d", fsm.MaxDrillSample, defaultDrillSampleSize)
	}

	fill := func(ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest) error {
		if err := m.checkNoUnapprovedDrill(view, options.Node); err != nil {
			return err
		}
		req.Source = options.Sharing
		if req.Source == (fsm.SharingRef{}) {
			current, ok := view.ProvenSharing()
			if !ok {
				return local.NoDKEKError(view)
			}
			req.Source = current.Ref()
		}
		if err := m.checkDrillCanSucceed(ctx, view, req.Source); err != nil {
			return err
		}
		req.Sample = cmp.Or(options.Sample, defaultDrillSampleSize)
		return nil
	}
	return m.Open(ctx, fsm.CeremonyDrill, options, fill)
}

// checkDrillCanSucceed returns an error if a drill of the given sharing is not worth opening. It
// leaves the rejection of an unknown sharing to the replicated state.
func (m *Manager) checkDrillCanSucceed(ctx context.Context, view *fsm.View, source fsm.SharingRef) error {
	sharing, ok := view.Sharing(source.Epoch, source.Attempt)
	// A drill of a staged sharing tests every holder's share, so all holders must be available. Its
	// purpose is to prove the sharing rather than the keys, so it does not have to wait for a rewrap.
	if ok && sharing.Status == fsm.SharingStaged {
		return m.checkAllHoldersAvailable(ctx, view, sharing)
	}
	if view.NeedsFormer() { // keys still depend on the former DKEK
		return &fsm.Error{
			Code:    fsm.WrongState,
			Message: "the keys are not rewrapped yet, so a drill cannot show that they come back: nodectl dkek rekey",
		}
	}

	// A drill can wait for holders that are merely unreachable, so it is refused only if shares are lost.
	// survey.StoredFacts evaluates the replicated state as if every member were reachable.
	// DescribeShareLoss returns a message if too few shares are left even then. Only in that case are the
	// holders queried, to confirm the shortage.
	if ok && survey.StoredFacts(view).DescribeShareLoss() != "" {
		if err := m.checkSharesAvailable(ctx, sharing); err != nil {
			return err
		}
	}
	return nil
}

// OpenOperatorChange opens a ceremony that replaces the operators, the number of required approvals
// and the policy with those in proposal. The existing operators approve it.
func (m *Manager) OpenOperatorChange(ctx context.Context, proposal fsm.Proposal, options Options) (*Info, error) {
	if proposal.Policy.DualControl {
		// Dual control needs permits, so the command version must support the command that consumes one.
		if err := m.node.AwaitKindSupport(ctx, fsm.KindPermitUsed, "dual control"); err != nil {
			return nil, err
		}
	}
	if proposal.Policy.RequireAudit {
		if err := m.node.AwaitCommandVersion(ctx, fsm.RequireAuditSince, "required auditing"); err != nil {
			return nil, err
		}
	}

	fill := func(ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest) error {
		// Once auditing is required, a member without a required audit sink refuses audited
		// operations.
		if proposal.Policy.RequireAudit && !view.RequiresAudit() {
			if err := m.survey.Peers.CheckRequiredSinks(ctx, view); err != nil {
				return err
			}
		}
		proposal.Operators = approval.NormaliseOperators(proposal.Operators)
		req.Proposal = &proposal
		return nil
	}
	return m.Open(ctx, fsm.CeremonyOperatorChange, options, fill)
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
	if options.AcceptOutage || options.AllowCollection {
		if err := m.node.AwaitCommandVersion(ctx, fsm.RequestFlagsSince, "a permission as a signed field"); err != nil {
			return nil, err
		}
	}
	view, err := m.node.LatestView(ctx)
	if err != nil {
		return nil, err
	}
	cluster, ok := view.Cluster()
	if !ok {
		return nil, local.ErrNoCluster
	}
	if _, exists := view.Ceremony(options.ID); exists {
		// This call is a retry. The first one may have failed before the audit sinks had its record.
		if err := m.node.AwaitAudit(ctx); err != nil {
			return nil, err
		}
		return m.Get(ctx, options.ID)
	}

	nodeKey := m.node.CurrentKey()
	req := &fsm.CeremonyRequest{
		Format:      fsm.CeremonyRequestFormat,
		Cluster:     cluster.ID,
		Incarnation: cluster.Incarnation,
		Ceremony:    options.ID,
		Kind:        kind,
		Purpose:     options.Purpose,
		Reason:      options.Reason,
		Opener:      nodeKey.Holder(m.node.ID()),
		Expires:     m.node.ComputeExpiry(view, cmp.Or(options.Expires, defaultCeremonyTTL), fsm.MaxCeremonyTTL),
		Govern:      cluster.Operators.Ref(), // the operator set that is to approve the request

		// These two fields are set only from options. An older client instead grants the same permissions
		// with a marker in Reason, such as "[outage accepted]". Do not derive the fields from such a
		// marker: that client does not know them, and could not parse the request.
		AcceptOutage:    options.AcceptOutage,
		AllowCollection: options.AllowCollection,
	}
	if req.Ceremony == (fsm.CeremonyID{}) {
		rand.Read(req.Ceremony[:])
	}
	if err := m.node.Failpoint(ctx, "viewed"); err != nil {
		return nil, err
	}

	recipients, err := fill(ctx, view, req)
	if err != nil && kindSpecs[kind].step != nil {
		// A kind has a step function if the nodes have work to do in it. For such a kind, fill may have
		// queried the holders about their shares. If a reshare has completed since view was read, the
		// holders may have erased those shares, which makes the error spurious. Start again in that case.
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

	// The result of Get can include warnings for the approvers, for example during a rekey. Concerns
	// reports whether this ceremony can have any. If so, poll the members, so that the warnings are up to
	// date.
	if survey.MayHaveWarnings(view, req) {
		m.survey.Refresh(ctx, view)
	}
	return m.Get(ctx, req.Ceremony)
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
	if kcv := importedKCV(req); kcv != (dkek.KCV{}) && m.node.View().CommandVersion() >= importedKCVSince {
		prepare.ImportedKCV = kcv[:]
	}

	// A recipient's own device is normally erased to load the DKEK, so no other member may be using it.
	if !prepare.Scratch && !prepare.KeyImport && !prepare.InHostMemory {
		if err := device.CheckRecipientsNotShared(m.node.View(), recipients, req); err != nil {
			return nil, err
		}
	}
	entries, err := m.requestEntries(ctx, prepare, recipients)
	if err != nil || req.Kind != fsm.CeremonyDrill {
		return entries, err
	}

	// A node without a scratch device still provides an entry, since it can take part in a reshare.
	// It cannot run a drill.
	var entry fsm.RecipientStatement
	if err := entries[0].DecodeUnverified(&entry); err != nil {
		return nil, err
	}
	if entry.DeviceKind == fsm.NoDevice {
		return nil, &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
			"%s has no scratch device that can be used, its log says why: "+
				"configure one there (scratch), or name a node that has one",
			m.memberNameOrID(m.node.View(), recipients[0]))}
	}
	return entries, nil
}

// resolveHoldersAndThreshold returns the holders and the threshold of a new sharing, with the
// defaults that [Options] describes. The holders are sorted by node ID, as a dealing plan requires.
func resolveHoldersAndThreshold(view *fsm.View, options Options) ([]dkek.Holder, int, error) {
	cluster, _ := view.Cluster()
	var holders []dkek.Holder
	for member := range view.Members() {
		includedByDefault := len(options.Holders) == 0 && member.ID != options.Replaces
		if includedByDefault || slices.Contains(options.Holders, member.ID) {
			holders = append(holders, member.Holder())
		}
	}
	if len(options.Holders) > 0 && len(holders) != len(options.Holders) {
		return nil, 0, &fsm.Error{
			Code:    fsm.NotFound,
			Message: "a holder is named that is not a member, or one is named twice",
		}
	}
	if len(holders) > dkek.MaxHolders {
		return nil, 0, &fsm.Error{
			Code:    fsm.TooMany,
			Message: fmt.Sprintf("%d holders: at most %d: name them", len(holders), dkek.MaxHolders),
		}
	}

	threshold := options.Threshold
	if threshold == 0 {
		threshold = cluster.Policy.LeastThreshold(len(holders))
	}
	return holders, threshold, nil
}

// newDealingPlan returns a dealing plan with the holders, threshold, epoch and attempt of a new
// sharing. The caller sets the other fields.
//
// A node stores at most one share for each epoch, so the plan normally starts a new epoch. It reuses the
// latest epoch, with the next attempt number, only if no holder will retain a share of that epoch.
//
// A holder erases its share when the sharing is dropped (abandoned before it became current), unless the
// holder has tested the sharing in a device and signed a report of the result. Those tests begin only
// when all holders have acknowledged their shares. So the epoch is reused if each of its attempts was
// dropped with an acknowledgement still missing.
func newDealingPlan(view *fsm.View, options Options) (*dkek.Plan, error) {
	cluster, _ := view.Cluster() // has the highest epoch and attempt so far
	holders, threshold, err := resolveHoldersAndThreshold(view, options)
	if err != nil {
		return nil, err
	}
	plan := &dkek.Plan{
		Cluster:   cluster.ID,
		Epoch:     cluster.Epoch + 1,
		Attempt:   1,
		Threshold: threshold,
		Holders:   holders,
	}

	// If view no longer contains the last attempt, it is unknown whether shares of it remain.
	lastAttemptKnown, sharesMayRemain := false, false
	for sharing := range view.Sharings() {
		if sharing.Plan.Epoch != cluster.Epoch {
			continue
		}
		if sharing.Plan.Attempt == cluster.Attempt {
			lastAttemptKnown = true
		}
		// Shares may remain if the attempt was not dropped, or if it got far enough to be tested.
		if sharing.Status != fsm.SharingDropped || len(sharing.Acked) == len(sharing.Plan.Holders) {
			sharesMayRemain = true
		}
	}
	if lastAttemptKnown && !sharesMayRemain {
		plan.Epoch, plan.Attempt = cluster.Epoch, cluster.Attempt+1
	}
	return plan, nil
}

// planNextSharing returns the dealing plan of a sharing that replaces source and has the same DKEK.
// The caller sets the dealers.
func planNextSharing(view *fsm.View, source *fsm.SharingRow, origin dkek.Origin, options Options) (*dkek.Plan, error) {
	plan, err := newDealingPlan(view, options)
	if err != nil {
		return nil, err
	}
	plan.Previous = source.Hash
	plan.KCV = source.KCV
	plan.Former = source.Plan.Former // the DKEK that this one replaced in a rekey, if any
	plan.Origin = origin
	if plan.Threshold == 1 {
		plan.Origin = dkek.Single // each holder alone has the whole DKEK
	}
	return plan, nil
}

// suspectDealersRemark is appended to the purpose of a ceremony request to warn its approvers.
var suspectDealersRemark = marker.Remark("these dealers gave a wrong check value before, and no others are in reach")

// selectDealers chooses the dealers of a reshare or escrow: as many of the available holders as the
// threshold of source. They are identified by their current node keys, which may differ from those in
// source.
//
// It avoids a combination of dealers whose reshare has produced a wrong check value before. If every
// combination has, it chooses the one that failed least often, and appends a warning to req.Purpose.
// It does not give up, because a single member may have reported the wrong value falsely.
func selectDealers(
	view *fsm.View, req *fsm.CeremonyRequest, source *fsm.SharingRow, available []dkek.Holder,
) ([]dkek.Holder, error) {
	threshold := source.Plan.Threshold
	var candidates []dkek.Holder
	for _, holder := range available {
		if member, ok := view.Member(holder.Node); ok {
			candidates = append(candidates, member.Holder())
		}
	}
	if len(candidates) < threshold {
		return nil, local.TooFewSharesError(len(candidates), threshold)
	}

	suspectSets := suspectDealerSets(view, source)
	var best []dkek.Holder
	fewestFailures := 0
	visitCombinations(candidates, threshold, func(dealers []dkek.Holder) bool {
		failures := 0
		for _, suspects := range suspectSets {
			if slices.EqualFunc(suspects, dealers, sameNode) {
				failures++
			}
		}
		if best == nil || failures < fewestFailures {
			best, fewestFailures = slices.Clone(dealers), failures
		}
		return fewestFailures == 0 // stop at the first combination that has never failed
	})
	if fewestFailures > 0 {
		req.Purpose = text.Truncate(req.Purpose, fsm.MaxShortTextLen-len(suspectDealersRemark)) + suspectDealersRemark
	}
	return best, nil
}

// suspectDealerSets returns the dealers of each reshare of source that failed with a wrong check
// value. A set of dealers appears once for each such failure.
func suspectDealerSets(view *fsm.View, source *fsm.SharingRow) (sets [][]dkek.Holder) {
	for row := range view.CeremoniesExceptKeyUses() {
		if row.Kind != fsm.CeremonyReshare || row.Outcome != fsm.OutcomeFailed || !causes.IsWrongKCV(row.Detail) {
			continue
		}
		// Any member can open a reshare and close it with a false claim of a wrong value. So a
		// failure counts only if the reshare was approved and shares were released.
		if row.Approved == 0 || len(row.Releases) == 0 { // Approved is a log index, or 0 before the approval
			continue
		}
		req, err := fsm.ParseCeremonyRequest(row.Open) // Open is the encoded request
		if err != nil || req.Plan == nil || req.Source != source.Ref() {
			continue
		}
		// In a reshare from share files or a rekey, the dealers do not deal from their shares of
		// source.
		if len(req.Files) > 0 || req.Plan.IsRekey() {
			continue
		}
		sets = append(sets, req.Plan.Dealers)
	}
	return sets
}

func sameNode(a, b dkek.Holder) bool { return a.Node == b.Node }

// visitCombinations calls visit with each subset of holders that has the given size, in
// lexicographic order of position, until visit returns true. It reports whether that happened. The
// slice that is passed to visit is reused between calls.
func visitCombinations(holders []dkek.Holder, size int, visit func([]dkek.Holder) bool) bool {
	// extend visits the subsets that consist of chosen and elements of holders[next:].
	var extend func(chosen []dkek.Holder, next int) bool
	extend = func(chosen []dkek.Holder, next int) bool {
		if len(chosen) == size {
			return visit(chosen)
		}
		missing := size - len(chosen)
		for i := next; i <= len(holders)-missing; i++ {
			if extend(append(chosen, holders[i]), i+1) {
				return true
			}
		}
		return false
	}
	return extend(make([]dkek.Holder, 0, size), 0)
}
