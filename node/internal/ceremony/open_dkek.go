package ceremony

import (
	"cmp"
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// This file opens the ceremonies that create, reshare, provision and drill the DKEK.
//
// A create is the ceremony that gives the cluster its first DKEK. The current sharing is the one that
// [fsm.View.ProvenSharing] returns. A rekey replaces the DKEK, which is then called the former DKEK. A
// later ceremony, the rewrap, wraps the existing keys under the new DKEK.
//
// A successor is a reshare that a provision announces, and that the provision's approvals also cover. One
// round of approvals can thus both provision a replacement node and make it a holder.

// defaultDrillSampleSize is the size of a drill's sample of key versions if [Options.Sample] is 0.
const defaultDrillSampleSize = 10

// OpenCreate opens the ceremony that generates the cluster's first DKEK, deals its shares, and
// loads it into every holder's device.
func (m *Manager) OpenCreate(ctx context.Context, options Options) (*Info, error) {
	fill := func(ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest) error {
		if _, hasDKEK := view.ProvenSharing(); hasDKEK {
			return cause.DKEKExists.Wrap(local.WrongState("the cluster already has a DKEK"))
		}
		var err error
		req.Plan, err = planGeneratedDKEK(view, options)
		return err
	}
	return m.Open(ctx, fsm.CeremonyCreate, options, fill)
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
		req.Cites = parent // a request "cites" the ceremony whose approvals it inherits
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
	available := m.queryAvailableHolders(ctx, source)
	req.Plan.Dealers, err = selectDealers(view, req, source, available)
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
		if err := m.checkSharesAvailable(ctx, former); err != nil {
			return cause.FormerHoldersDown.Wrap(local.WrongState(
				"the keys still require the former DKEK, but too few of its share holders respond"))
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
		return nil, local.BadRequest("sample must be between 1 and %d, or 0 for the default of %d",
			fsm.MaxDrillSample, defaultDrillSampleSize)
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
		return cause.RekeyDue.Wrap(local.WrongState("cannot run a drill until the keys are rewrapped under the new DKEK"))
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
