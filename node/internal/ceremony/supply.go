package ceremony

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/share"
)

// A node with hardware does not store a share that is enough by itself (see package share). This file receives the
// people's shares of an escrow, and assembles the DKEK from them for the ceremonies that need it.

// maxSuppliedEscrows limits the number of escrows whose shares are collected at the same time.
const maxSuppliedEscrows = 16

// A supply holds the escrow shares that have arrived so far, encrypted to key. It is wiped when it yields a DKEK, and
// otherwise after preparedKeyTTL. A waiting operator then sends their share again.
type supply struct {
	key     *dkek.RecipientKey
	escrows map[dkek.Hash]*dkek.ReleaseCollector // by the hash of the escrow's sharing
	expiry  *time.Timer
}

// Shares returns the store of this node's shares.
func (m *Manager) Shares() *share.Store { return m.shares }

// DKEKNeeds returns the DKEKs that operators should supply to this node, and the key for doing so.
func (m *Manager) DKEKNeeds(ctx context.Context) (api.DKEKNeeds, error) {
	view, err := m.node.LatestView(ctx)
	if err != nil {
		return api.DKEKNeeds{}, err
	}
	needs := m.listNeeds(view)
	if needs.Missing == nil && needs.Stored == nil {
		return needs, nil
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	if m.supply == nil {
		key, err := dkek.NewRecipientKey(dkek.HybridSuite())
		if err != nil {
			return api.DKEKNeeds{}, err
		}
		m.supply = &supply{key: key, escrows: map[dkek.Hash]*dkek.ReleaseCollector{}}
		m.supply.expiry = time.AfterFunc(preparedKeyTTL, m.wipeSupply)
	}
	needs.Key = m.supply.key.Public().Bytes
	return needs, nil
}

func (m *Manager) listNeeds(view *fsm.View) api.DKEKNeeds {
	needs := api.DKEKNeeds{SoleHolders: map[string][]string{}}
	addSoleHolders := func(kcv dkek.KCV, plan *dkek.Plan) {
		for _, holder := range plan.Holders {
			if plan.Threshold == 1 {
				needs.SoleHolders[kcv.String()] = append(needs.SoleHolders[kcv.String()], holder.Node.String())
			}
		}
	}
	for _, row := range share.SharingsInUse(view) {
		addSoleHolders(row.KCV, &row.Plan)
	}
	for row := range view.Sharings() {
		if row.Status == fsm.SharingStaged { // it waits for a drill
			addSoleHolders(row.Plan.KCV, &row.Plan)
		}
	}
	for _, req := range share.ApprovedRequests(view, m.node.Now().UnixMilli()) {
		if req.Kind == fsm.CeremonyReshare { // the operators have approved that its holders get the DKEK
			addSoleHolders(req.Source.KCV, req.Plan)
		}
		for _, kcv := range m.shares.MissingDKEKs(view, req) {
			needs.Missing = append(needs.Missing, kcv.String())
		}
	}
	needs.Missing = slices.Compact(slices.Sorted(slices.Values(needs.Missing)))
	for _, kcv := range m.shares.UnverifiedDKEKs(view) {
		needs.Stored = append(needs.Stored, kcv.String())
	}
	return needs
}

// SupplyShare accepts one person's share of an escrow. Once enough shares of that escrow have arrived, it passes the
// DKEK to the share store. The error has the code [fsm.WrongState] if the caller must query [Manager.DKEKNeeds] again.
func (m *Manager) SupplyShare(ctx context.Context, q *api.DKEKSupplyRequest) error {
	view, err := m.node.LatestView(ctx)
	if err != nil {
		return err
	}
	needs := m.listNeeds(view)
	needed := append(needs.Missing, needs.Stored...)
	if len(needed) == 0 {
		return &fsm.Error{Code: fsm.WrongState, Message: "this node needs no DKEK"}
	}
	sharing, err := dkek.ParseSharing(q.Sharing)
	if err != nil {
		return local.Malformed("sharing: %v", err)
	}
	sealed, err := dkek.ParseSealedShare(q.Sealed)
	if err != nil {
		return local.Malformed("sealed: %v", err)
	}
	if !slices.Contains(needed, sharing.Plan.KCV.String()) {
		return &fsm.Error{Code: fsm.WrongState, Message: "this node does not need " + sharing.Plan.KCV.String()}
	}

	key, err := m.collectSuppliedShare(sharing, sealed)
	if errors.Is(err, dkek.TooFewShares) {
		return nil
	} else if err != nil {
		return err
	}
	defer key.Wipe()
	if err := m.shares.Supply(key); err != nil {
		return err
	}
	for row := range view.OpenCeremonies() {
		m.ensureRunner(row.ID).wake()
	}
	return nil
}

// collectSuppliedShare adds a share to the supply, and returns the DKEK, which the caller must wipe. If more shares
// are needed, the error wraps [dkek.TooFewShares].
func (m *Manager) collectSuppliedShare(sharing *dkek.Sharing, sealed *dkek.SealedShare) (*dkek.Secret, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.supply == nil || len(m.supply.escrows) >= maxSuppliedEscrows {
		m.wipeSupplyLocked()
		return nil, &fsm.Error{Code: fsm.WrongState, Message: "the key for supplied shares has expired: send it again"}
	}
	collector := m.supply.escrows[sharing.Hash()]
	if collector == nil {
		var err error
		if collector, err = dkek.NewReleaseCollector(sharing, m.supply.key); err != nil {
			return nil, err
		}
		m.supply.escrows[sharing.Hash()] = collector
	}
	err := collector.Add(sealed.Holder, *sealed, []byte(safety.SupplyTranscript))
	if err != nil && !errors.Is(err, dkek.Duplicate) { // for example, the share is encrypted to a key that has expired
		return nil, &fsm.Error{Code: fsm.WrongState, Message: "cannot use the supplied share: " + err.Error()}
	}
	quorum, err := collector.Quorum()
	if err != nil {
		return nil, err
	}

	defer m.wipeSupplyLocked()
	var key *dkek.Secret
	gathered := &gatheredShares{ReleaseCollector: collector, sharing: sharing}
	err = withCombinedDKEK(gathered, quorum, sharing.Plan.KCV, func(combined *dkek.Secret) error {
		key = combined.Clone()
		return nil
	})
	if err != nil {
		return nil, local.BadRequest("the escrow files do not yield the DKEK %v: %v", sharing.Plan.KCV, err)
	}
	return key, nil
}

func (m *Manager) wipeSupply() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.wipeSupplyLocked()
}

func (m *Manager) wipeSupplyLocked() {
	if m.supply != nil {
		m.supply.expiry.Stop()
		m.supply.key.Wipe()
		m.supply = nil
	}
}

// stepOnceSupplied calls doStep, unless the ceremony is approved and this node is waiting for a withheld DKEK.
func (r *runner) stepOnceSupplied(
	ctx context.Context, view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest, doStep stepFunc,
) error {
	if err := r.manager.shares.CheckCanWithhold(view, req); err != nil {
		return err
	}
	// A recipient without its key has either done its part or restarted. It then ends the ceremony without the DKEK.
	isKeyGone := slices.Contains(row.Recipients, r.node.ID()) && r.manager.recipientKeyFor(r.id) == nil
	if row.Approved != 0 && !isKeyGone && len(r.manager.shares.MissingDKEKs(view, req)) > 0 {
		r.setActivity("waiting for the DKEK to be supplied from the escrow")
		return nil
	}
	return doStep(r, ctx, view, row, req)
}
