package keys

import (
	"math/rand/v2"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// A node can forward a key operation to another member. This file determines from the replicated state
// which members' devices could perform the operation. [Keys.routeToFastest] chooses among them.
//
// An [authorisedOp] holds the key and version that the caller may use. Both are nil in a request for
// random bytes.

// isRestrictedToClients reports whether the policy of key, which may be nil, lists the only clients
// that may use it. Operations with such a key are not forwarded on a caller's behalf, because any
// member could falsely claim to act for a listed client.
func isRestrictedToClients(key *fsm.Key) bool { return key != nil && len(key.Policy.Clients) > 0 }

// forwardCandidates returns the other members whose devices can perform the operation, in random
// order. It returns nil if the cluster has no DKEK yet.
func (k *Keys) forwardCandidates(auth *authorisedOp) []*fsm.Member {
	proven, ok := auth.view.ProvenSharing()
	if !ok {
		return nil
	}
	var candidates []*fsm.Member
	for m := range auth.view.Members() {
		if m.ID != k.node.ID() && auth.canRunOn(m, proven.KCV) {
			candidates = append(candidates, m)
		}
	}
	rand.Shuffle(len(candidates), func(i, j int) { candidates[i], candidates[j] = candidates[j], candidates[i] })
	return candidates
}

// canRunOn reports whether the state shows that a member's device can perform the operation.
// currentKCV is the check value of the cluster's current DKEK.
func (a *authorisedOp) canRunOn(m *fsm.Member, currentKCV dkek.KCV) bool {
	// A member reports the keys in its device separately from the description of that device (m.Device).
	// For a new device, the keys can reach the state first, so check them before relying on m.Device.
	if a.isHeldBy(m.ID) {
		return true
	}
	if a.key != nil {
		return m.Device.CanLoad(a.key.Type, a.version)
	}
	// Random bytes can come from any device that has the current or the former DKEK.
	return m.Device != nil && (m.Device.KCV == currentKCV || a.view.IsFormer(m.Device.KCV))
}

// isHeldBy reports whether the state records that the given node's device holds the key version.
func (a *authorisedOp) isHeldBy(id dkek.NodeID) bool {
	return a.version != nil && slices.Contains(a.view.Coverage(a.version.Key, a.version.N), id)
}

// isBlockedByRekey reports whether a rekey is all that prevents some member's device from loading the
// key version. That is so if the device supports the key, and has either the new or the former DKEK,
// but the version is not wrapped under the one that the device has.
func (a *authorisedOp) isBlockedByRekey() bool {
	proven, ok := a.view.ProvenSharing()
	if !ok || a.key == nil {
		return false
	}
	for m := range a.view.Members() {
		dev := m.Device
		if !dev.CanHold(a.key.Type, a.version.Material.BlobKind) { // CanHold is false for a nil dev
			continue
		}
		hasClusterDKEK := dev.KCV == proven.KCV || a.view.IsFormer(dev.KCV)
		if hasClusterDKEK && a.version.BlobUnder(dev.KCV) == nil {
			return true
		}
	}
	return false
}
