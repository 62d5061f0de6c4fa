package ceremony

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// DealForTest replaces what this node deals in a ceremony.
func DealForTest(c *Manager, id fsm.CeremonyID, dealt *dkek.SubShares) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.dealtSubShares[id] = dealt
}

// OpenImportWithoutKCVForTest opens an import without a check value, as a member with release 0.8.0 can.
func OpenImportWithoutKCVForTest(ctx context.Context, m *Manager, parts ...ImportPart) (*Info, error) {
	return m.openImport(ctx, parts, dkek.KCV{}, Options{})
}

// DealersForTest returns the dealers that a reshare would have if all holders answered.
func DealersForTest(view *fsm.View) ([]dkek.Holder, error) {
	source, _ := view.ProvenSharing()
	return selectDealers(view, new(fsm.CeremonyRequest), source, source.Plan.Holders)
}

// FromMemoryForTest puts the DKEK together from what this node has in memory of a ceremony, as
// an attacker on the node could. ErrLost: it has nothing in memory.
func FromMemoryForTest(c *Manager, id fsm.CeremonyID) (dkek.KCV, error) {
	r := c.findRunner(id)
	if r == nil || r.gathered == nil || c.recipientKeyFor(id) == nil {
		return dkek.KCV{}, ErrLost
	}
	quorum := r.gathered.VerifiedHolders()
	var partials []*dkek.Secret
	for _, holder := range quorum {
		partial, err := r.gathered.ComputePartial(quorum, holder)
		if err != nil {
			return dkek.KCV{}, err
		}
		partials = append(partials, partial)
	}
	whole, err := dkek.CombinePartials(&r.gathered.sharing.Plan, partials, dkek.KCV{})
	if err != nil {
		return dkek.KCV{}, err
	}
	defer whole.Wipe()
	return dkek.KCVOf(whole), nil
}

// SetRecipientKeyForTest stores the key with which this node decrypts what it receives in a ceremony.
func SetRecipientKeyForTest(m *Manager, id fsm.CeremonyID, key *dkek.RecipientKey) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.recipientKeys[id] = &preparedRecipient{key: key, createdAt: m.node.Now()}
}

// HasSecretsForTest reports whether this node has a recipient key or sub-shares for a ceremony.
func HasSecretsForTest(m *Manager, id fsm.CeremonyID) bool {
	return m.recipientKeyFor(id) != nil || m.subSharesFor(id) != nil
}
