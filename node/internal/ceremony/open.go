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

// Options say what a ceremony is to do. Every field has a default.
type Options struct {
	ID        fsm.CeremonyID // zero draws one; if a ceremony has it already, that one is returned unchanged
	Purpose   string
	Reason    string
	Expires   time.Duration  // 0 is defaultCeremonyTTL
	Holders   []dkek.NodeID  // of the shares that are dealt; none: all members
	Threshold int            // 0 is the least that the policy allows
	Node      dkek.NodeID    // whose device is provisioned or drilled, or gets keys; zero: this node
	Successor bool           // at provision: the reshare to Holders follows
	Replaces  dkek.NodeID    // at provision: the holder that the successor drops
	Sharing   fsm.SharingRef // at drill: the staged sharing to prove; zero: the one in force
	Sample    int            // at drill: how many keys are restored and proven; 0 is 10
	NewDKEK   bool           // at provision: the DKEK in force, also while keys are wrapped only under the former one
	IfChanged bool           // at govern and key rule: local.ErrUnchanged instead of a ceremony that changes nothing

	AcceptOutage, AllowCollection bool // the fields of fsm.CeremonyRequest
}

const defaultDrillSampleSize = 10

// OpenCreate is Node.OpenCreate.
func (c *Manager) OpenCreate(ctx context.Context, options Options) (*Info, error) {
	return c.Open(ctx, fsm.CeremonyCreate, options, func(ctx context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		if _, ok := view.ProvenSharing(); ok {
			return &fsm.Error{Code: fsm.WrongState, Message: "there is a DKEK already, and no reshare changes it: to replace it, nodectl dkek rekey"}
		}
		var err error
		o.Plan, err = planGeneratedDKEK(view, options)
		return err
	})
}

// planGeneratedDKEK is the plan of a DKEK that all holders draw.
func planGeneratedDKEK(view *fsm.View, options Options) (*dkek.Plan, error) {
	plan, err := newDealingPlan(view, options)
	if err != nil {
		return nil, err
	}
	plan.Origin, plan.Dealers = dkek.Dealt, plan.Holders
	if plan.Threshold == 1 {
		plan.Origin = dkek.Single
	}
	return plan, nil
}

// OpenReshare is Node.OpenReshare.
func (c *Manager) OpenReshare(ctx context.Context, options Options) (*Info, error) {
	return c.OpenReshareWithParent(ctx, options, nil)
}

// OpenReshareWithParent opens a reshare. If cites is not nil, the reshare relies on the approvals of
// that provision, and expires with it.
func (c *Manager) OpenReshareWithParent(ctx context.Context, options Options, cites *fsm.Cite) (*Info, error) {
	return c.Open(ctx, fsm.CeremonyReshare, options, func(ctx context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		if err := c.planReshare(ctx, view, o, options); err != nil {
			return err
		}
		o.Cites = cites
		if cites != nil {
			if cited, ok := view.Ceremony(cites.Ceremony); ok {
				o.Expires = cited.Expires
			}
		}
		return nil
	})
}

// planReshare gives an Open the plan and the source of a reshare by the holders.
func (c *Manager) planReshare(ctx context.Context, view *fsm.View, o *fsm.CeremonyRequest, options Options) (err error) {
	source, ok := view.ProvenSharing()
	if !ok {
		return local.NoDKEKError(view)
	}
	if o.Plan, err = planNextSharing(view, source, source.Plan.Origin, options); err != nil {
		return err
	}
	o.Source = source.Ref()
	o.Plan.Dealers, err = selectDealers(view, o, source, c.queryAvailableHolders(ctx, source))
	return err
}

// OpenProvision is Node.OpenProvision.
func (c *Manager) OpenProvision(ctx context.Context, options Options) (*Info, error) {
	return c.Open(ctx, fsm.CeremonyProvision, options, func(ctx context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		source, ok := view.ProvenSharing()
		if !ok {
			return local.NoDKEKError(view)
		}
		alone := !options.Successor && options.Replaces == dkek.NodeID{}
		if former, ok := view.FormerSharing(); ok && alone && !options.NewDKEK && view.NeedsFormer() {
			if source = former; c.checkSharesAvailable(ctx, former) != nil { // the keys come back only under that one
				return &fsm.Error{Code: fsm.WrongState, Message: "the keys are not rewrapped yet, and too few holders of the former DKEK answer: " +
					"bring them back; or give the device the new DKEK, with which it loads those keys only after their rewrap: " +
					"nodectl device replace --new-dkek --node NODE --reason TEXT"}
			}
		}
		if refused := c.checkSharesAvailable(ctx, source); refused != nil {
			return refused
		}
		if err := c.checkProvisionOutage(ctx, view, cmp.Or(options.Node, c.node.ID()), o); err != nil {
			return err
		}
		o.Source = source.Ref()
		if alone {
			return nil
		}
		holders, threshold, err := resolveHoldersAndThreshold(view, options)
		if err != nil {
			return err
		}
		o.Successor = &fsm.Successor{Holders: holders, Threshold: threshold, Replaced: options.Replaces}
		return nil
	})
}

// OpenDrill is Node.OpenDrill.
func (c *Manager) OpenDrill(ctx context.Context, options Options) (*Info, error) {
	if options.Sample < 0 || options.Sample > fsm.MaxDrillSample {
		return nil, local.BadRequest("sample: want 1 to %d, or 0 for %d", fsm.MaxDrillSample, defaultDrillSampleSize)
	}
	return c.Open(ctx, fsm.CeremonyDrill, options, func(ctx context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		if err := c.checkNoUnapprovedDrill(view, options.Node); err != nil {
			return err
		}
		o.Source = options.Sharing
		if o.Source == (fsm.SharingRef{}) {
			proven, ok := view.ProvenSharing()
			if !ok {
				return local.NoDKEKError(view)
			}
			o.Source = proven.Ref()
		}
		if s, ok := view.Sharing(o.Source.Epoch, o.Source.Attempt); ok && s.Status == fsm.SharingStaged {
			if err := c.checkAllHoldersAvailable(ctx, view, s); err != nil {
				return err
			}
		} else if view.NeedsFormer() {
			return &fsm.Error{Code: fsm.WrongState, Message: "the keys are not rewrapped yet, so a drill cannot show that they come back: nodectl dkek rekey"}
		} else if ok && survey.Stored(view).Lost() != "" { // it may wait for holders that are only away
			if refused := c.checkSharesAvailable(ctx, s); refused != nil {
				return refused
			}
		}
		if o.Sample = options.Sample; o.Sample == 0 {
			o.Sample = defaultDrillSampleSize
		}
		return nil
	})
}

// OpenOperatorChange is Node.OpenGovern.
func (c *Manager) OpenOperatorChange(ctx context.Context, proposal fsm.Proposal, options Options) (*Info, error) {
	if proposal.Policy.DualControl {
		if err := c.node.AwaitKindSupport(ctx, fsm.KindPermitUsed, "dual control"); err != nil {
			return nil, err
		}
	}
	if proposal.Policy.RequireAudit {
		if err := c.node.AwaitCommandVersion(ctx, fsm.RequireAuditSince, "required auditing"); err != nil {
			return nil, err
		}
	}
	return c.Open(ctx, fsm.CeremonyOperatorChange, options, func(ctx context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		if proposal.Policy.RequireAudit && !view.RequiresAudit() {
			if err := c.survey.Peers.CheckRequiredSinks(ctx, view); err != nil {
				return err
			}
		}
		proposal.Operators = approval.NormaliseOperators(proposal.Operators)
		o.Proposal = &proposal
		return nil
	})
}

// Open builds an Open from the newest state, collects the recipients'
// entries, signs and commits it.
func (c *Manager) Open(ctx context.Context, kind fsm.CeremonyKind, options Options, fill func(context.Context, *fsm.View, *fsm.CeremonyRequest) error) (*Info, error) {
	return c.openWithRecipients(ctx, kind, options, func(ctx context.Context, view *fsm.View, o *fsm.CeremonyRequest) ([]dkek.NodeID, error) {
		return nil, fill(ctx, view, o)
	})
}

// openWithRecipients is Open with a fill that may return the recipients, if they do not follow from the Open and the options.
func (c *Manager) openWithRecipients(ctx context.Context, kind fsm.CeremonyKind, options Options,
	fill func(context.Context, *fsm.View, *fsm.CeremonyRequest) ([]dkek.NodeID, error)) (*Info, error) {
	if options.AcceptOutage || options.AllowCollection {
		if err := c.node.AwaitCommandVersion(ctx, fsm.RequestFlagsSince, "a permission as a signed field"); err != nil {
			return nil, err
		}
	}
	view, err := c.node.LatestView(ctx)
	if err != nil {
		return nil, err
	}
	cluster, ok := view.Cluster()
	if !ok {
		return nil, local.ErrNoCluster
	}
	if _, opened := view.Ceremony(options.ID); opened {
		if err := c.node.AwaitAudit(ctx); err != nil {
			return nil, err
		}
		return c.Get(ctx, options.ID)
	}
	if options.Expires == 0 {
		options.Expires = defaultCeremonyTTL
	}
	own := c.node.CurrentKey()
	o := &fsm.CeremonyRequest{
		Format: fsm.CeremonyRequestFormat, Cluster: cluster.ID, Incarnation: cluster.Incarnation, Kind: kind,
		Purpose: options.Purpose, Reason: options.Reason, Opener: own.Holder(c.node.ID()),
		Expires: c.node.ComputeExpiry(view, options.Expires, fsm.MaxCeremonyTTL), Govern: cluster.Operators.Ref(),
		// A marker never sets these: the older programs that send only a marker cannot read them.
		AcceptOutage: options.AcceptOutage, AllowCollection: options.AllowCollection,
	}
	if o.Ceremony = options.ID; o.Ceremony == (fsm.CeremonyID{}) {
		rand.Read(o.Ceremony[:])
	}
	if err := c.node.Failpoint(ctx, "viewed"); err != nil {
		return nil, err
	}
	ids, err := fill(ctx, view, o)
	if err != nil && kindSpecs[kind].step != nil { // the other kinds ask no holder
		if _, again := c.latestViewIfSuperseded(ctx, view); again {
			return c.openWithRecipients(ctx, kind, options, fill)
		}
	}
	if errors.Is(err, local.ErrTooFewShares) {
		return nil, fmt.Errorf("%w: %s", err, c.shareShortageAdvice(ctx))
	}
	if err != nil {
		return nil, err
	}
	if options.IfChanged && survey.ChangesNothing(view, o) {
		return nil, local.ErrUnchanged
	}
	if o.Recipients, err = c.prepareRecipients(ctx, options, o, ids); err != nil {
		return nil, err
	}
	if err := refuseLostDevices(view, o); err != nil {
		return nil, err
	}
	body, err := fsm.SignCeremonyRequest(own.Signer, o)
	if err != nil {
		return nil, err
	}
	if err := c.node.Failpoint(ctx, "prepared"); err != nil {
		return nil, err
	}
	if _, err := c.node.ProposeAsSelf(ctx, body); err != nil {
		return nil, c.explainConflict(ctx, view, o, err)
	}
	if err := c.node.Failpoint(ctx, "opened"); err != nil {
		return nil, err
	}
	if survey.Concerns(view, o) {
		c.survey.Refresh(ctx, view)
	}
	return c.Get(ctx, o.Ceremony)
}

// prepareRecipients returns the entries of the nodes that will receive shares.
func (c *Manager) prepareRecipients(ctx context.Context, options Options, o *fsm.CeremonyRequest, ids []dkek.NodeID) ([]fsm.Signed, error) {
	kind := kindSpecs[o.Kind]
	q := PrepareRequest{
		Ceremony: o.Ceremony, Incarnation: o.Incarnation, Epoch: o.Source.Epoch, Attempt: o.Source.Attempt,
		Scratch: kind.destination == intoScratchDevice, KeyImport: kind.destination == intoKeySlots, InHostMemory: kind.destination == intoHostMemory,
	}
	switch {
	case o.Plan != nil:
		q.Epoch, q.Attempt = o.Plan.Epoch, o.Plan.Attempt
		for _, h := range o.Plan.Holders {
			ids = append(ids, h.Node)
		}
	case kind.singleRecipient:
		ids = []dkek.NodeID{cmp.Or(options.Node, c.node.ID())}
	}
	if kcv := importedKCV(o); kcv != (dkek.KCV{}) && c.node.View().CommandVersion() >= importedKCVSince {
		q.ImportedKCV = kcv[:]
	}
	if !q.Scratch && !q.KeyImport && !q.InHostMemory {
		if err := device.CheckRecipientsNotShared(c.node.View(), ids, o); err != nil {
			return nil, err
		}
	}
	entries, err := c.requestEntries(ctx, q, ids)
	if err != nil || o.Kind != fsm.CeremonyDrill {
		return entries, err
	}
	var entry fsm.RecipientStatement
	if err := entries[0].DecodeUnverified(&entry); err != nil {
		return nil, err
	}
	if entry.DeviceKind == fsm.NoDevice {
		return nil, &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("%s has no scratch device that can be used, its log says why: "+
			"configure one there (scratch), or name a node that has one", c.memberNameOrID(c.node.View(), ids[0]))}
	}
	return entries, nil
}

// resolveHoldersAndThreshold returns the holders and the threshold that the options ask for.
func resolveHoldersAndThreshold(view *fsm.View, options Options) ([]dkek.Holder, int, error) {
	cluster, _ := view.Cluster()
	var holders []dkek.Holder
	for m := range view.Members() { // ascending by ID, as a plan wants them
		if len(options.Holders) == 0 && m.ID != options.Replaces || slices.Contains(options.Holders, m.ID) {
			holders = append(holders, m.Holder())
		}
	}
	if len(options.Holders) > 0 && len(holders) != len(options.Holders) {
		return nil, 0, &fsm.Error{Code: fsm.NotFound, Message: "a holder is named that is not a member, or one is named twice"}
	}
	if len(holders) > dkek.MaxHolders {
		return nil, 0, &fsm.Error{Code: fsm.TooMany, Message: fmt.Sprintf("%d holders: at most %d: name them", len(holders), dkek.MaxHolders)}
	}
	threshold := options.Threshold
	if threshold == 0 {
		threshold = cluster.Policy.LeastThreshold(len(holders))
	}
	return holders, threshold, nil
}

// newDealingPlan numbers a new sharing: the next attempt of the epoch if no holder can have kept a
// share of that epoch permanently, else the next epoch. See drop in package share.
func newDealingPlan(view *fsm.View, options Options) (*dkek.Plan, error) {
	cluster, _ := view.Cluster()
	holders, threshold, err := resolveHoldersAndThreshold(view, options)
	if err != nil {
		return nil, err
	}
	plan := &dkek.Plan{Cluster: cluster.ID, Epoch: cluster.Epoch + 1, Attempt: 1, Threshold: threshold, Holders: holders}
	known, kept := false, false
	for s := range view.Sharings() {
		if s.Plan.Epoch == cluster.Epoch {
			known = known || s.Plan.Attempt == cluster.Attempt
			kept = kept || s.Status != fsm.SharingDropped || len(s.Acked) == len(s.Plan.Holders)
		}
	}
	if known && !kept {
		plan.Epoch, plan.Attempt = cluster.Epoch, cluster.Attempt+1
	}
	return plan, nil
}

// planNextSharing is the plan, without dealers, of a sharing that replaces another one.
func planNextSharing(view *fsm.View, source *fsm.SharingRow, origin dkek.Origin, options Options) (*dkek.Plan, error) {
	plan, err := newDealingPlan(view, options)
	if err != nil {
		return nil, err
	}
	plan.Origin, plan.Previous, plan.KCV, plan.Former = origin, source.Hash, source.KCV, source.Plan.Former
	if plan.Threshold == 1 {
		plan.Origin = dkek.Single
	}
	return plan, nil
}

// suspectDealersRemark is added to the purpose of an Open, to warn the operators who approve it.
var suspectDealersRemark = marker.Remark("these dealers gave a wrong check value before, and no others are in reach")

// selectDealers picks t of the holders that can give their share. It avoids any t holders whose
// dealings gave a wrong check value before. If there are no others, it takes those that did so
// least often, since one member may have made the wrong value up, and says so in the Open.
// Dealers are named with their current keys.
func selectDealers(view *fsm.View, o *fsm.CeremonyRequest, source *fsm.SharingRow, holders []dkek.Holder) ([]dkek.Holder, error) {
	t := source.Plan.Threshold
	var able []dkek.Holder
	for _, h := range holders {
		if m, ok := view.Member(h.Node); ok {
			able = append(able, m.Holder())
		}
	}
	if len(able) < t {
		return nil, local.TooFewSharesError(len(able), t)
	}
	var pick []dkek.Holder
	wrong, least := suspectDealerSets(view, source), 0
	visitCombinations(able, t, func(quorum []dkek.Holder) bool {
		times := 0
		for _, w := range wrong {
			if slices.EqualFunc(w, quorum, sameNode) {
				times++
			}
		}
		if pick == nil || times < least {
			pick, least = slices.Clone(quorum), times
		}
		return least == 0
	})
	if least > 0 {
		o.Purpose = text.Clip(o.Purpose, fsm.MaxShortTextLen-len(suspectDealersRemark)) + suspectDealersRemark
	}
	return pick, nil
}

// suspectDealerSets returns the dealers of each reshare that ended with a wrong check value after
// shares had moved. Reshares that nobody approved do not count: any member can claim a wrong
// value in them.
func suspectDealerSets(view *fsm.View, source *fsm.SharingRow) (wrong [][]dkek.Holder) {
	for c := range view.CeremoniesButUses() {
		if c.Kind != fsm.CeremonyReshare || c.Outcome != fsm.OutcomeFailed || !causes.IsWrongKCV(c.Detail) {
			continue
		}
		if c.Approved == 0 || len(c.Releases) == 0 {
			continue
		}
		if o, err := fsm.ParseCeremonyRequest(c.Open); err == nil && o.Plan != nil && len(o.Files) == 0 && !o.Plan.IsRekey() && o.Source == source.Ref() {
			wrong = append(wrong, o.Plan.Dealers)
		}
	}
	return wrong
}

func sameNode(a, b dkek.Holder) bool { return a.Node == b.Node }

// visitCombinations calls will with the subsets of t holders, in order, until it returns true.
func visitCombinations(from []dkek.Holder, t int, will func([]dkek.Holder) bool) bool {
	var rec func(picked []dkek.Holder, next int) bool
	rec = func(picked []dkek.Holder, next int) bool {
		if len(picked) == t {
			return will(picked)
		}
		for i := next; i <= len(from)-(t-len(picked)); i++ {
			if rec(append(picked, from[i]), i+1) {
				return true
			}
		}
		return false
	}
	return rec(make([]dkek.Holder, 0, t), 0)
}
