package approval

import (
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// A key's approval rule is looked up by the key's name. A malicious leader could bypass the rule by
// forging a state in which a version of the key has another name. Each node therefore pins, with the
// rule, hashes that identify the key's versions under any name. This file computes those hashes.

// versionHashes returns a hash of each field through which a forged state could make a device use v:
//
//   - the key ID and the ID of the creating request, by which a loaded key is found in the device,
//   - the public key, or the check value of a symmetric key, and
//   - the blob (wrapped key), and the blob under the former DKEK if there is one.
//
// Two versions that have any of these hashes in common are treated as belonging to the same key.
func versionHashes(v *fsm.Version) []dkek.Hash {
	hashes := make([]dkek.Hash, 0, 4)
	var formerBlob []byte
	if v.Former != nil {
		formerBlob = v.Former.Blob
	}
	fields := [][]byte{
		v.Key[:], v.Request[:],
		canonicalPublicKey(v.Material.Public), v.Material.Check,
		v.Material.Blob, formerBlob,
	}
	for _, field := range fields {
		if len(field) > 0 {
			hashes = append(hashes, sha256.Sum256(field))
		}
	}
	return hashes
}

// hasUnverifiedBlob reports whether v's blob may come from a rewrap that has not completed. In a rewrap,
// one member wraps the keys under a new DKEK, and normally a second member then verifies the new blobs.
// v.Former holds the blob that the rewrap replaced, and RewrapDue is true until the rewrap has succeeded.
func hasUnverifiedBlob(view *fsm.View, v *fsm.Version) bool {
	return v.Former != nil && view.RewrapDue()
}

// hashesToPin is like versionHashes, but omits an unverified blob. A malicious member could have put the
// blob of another key there. Pinning its hash would then block that other key.
func hashesToPin(view *fsm.View, v *fsm.Version) []dkek.Hash {
	if hasUnverifiedBlob(view, v) {
		withoutBlob := *v
		withoutBlob.Material.Blob = nil
		return versionHashes(&withoutBlob)
	}
	return versionHashes(v)
}

// canonicalPublicKey returns the canonical encoding of a DER SubjectPublicKeyInfo, or spki itself if it
// cannot be parsed. A forged state could otherwise disguise a key by encoding it differently.
func canonicalPublicKey(spki []byte) []byte {
	if public, err := keytype.ParsePublic(spki); err == nil {
		if encoded, err := keytype.MarshalPublic(public); err == nil {
			return encoded
		}
	}
	return spki
}

// missesOlderVersion reports whether a version of key, not necessarily the newest, has hashes that p has
// yet to pin. Normally only the newest version can have such hashes. An older one can in two cases: an
// import has filled a gap in the version numbers, or a rekey (the replacement of the DKEK) has given the
// existing versions new blobs.
func (p *pinnedRule) missesOlderVersion(view *fsm.View, key *fsm.Key) bool {
	mayHaveGaps := key.Reserved > 0 // Reserved is set by the commands that can skip version numbers
	sharing, _ := view.ProvenSharing()
	wasRekeyed := sharing != nil && sharing.Plan.Former != nil // the current DKEK has a predecessor
	if !mayHaveGaps && !wasRekeyed {
		return false
	}

	// During a rekey, the versions can be at different stages, so all of them are checked. The rekey is
	// over when the rewrap has succeeded and the blobs under the former DKEK have been dropped. From then
	// on, and unless there are gaps, the first version that is not destroyed stands for all: if this node
	// missed the rewrap, it has not pinned the new blob of that version either.
	rekeyUnderWay := wasRekeyed && (view.RewrapDue() || view.RekeyCounts().FormerBlobs > 0)
	mustScanAll := mayHaveGaps || rekeyUnderWay
	for v := range view.Versions(key.ID) {
		// The gap case: an imported version is recognised by the ID of the request that created it.
		if v.Imported != nil && !p.hashSet[sha256.Sum256(v.Request[:])] {
			return true
		}
		if !v.State.Live() {
			continue // a destroyed version has no blob
		}
		// The rekey case. Born, if not zero, marks a version that was once wrapped under an earlier DKEK.
		// A rewrap sets it, as do some imports.
		hadEarlierDKEK := v.Born != (dkek.KCV{})
		if hadEarlierDKEK && !hasUnverifiedBlob(view, v) && !p.hashSet[sha256.Sum256(v.Material.Blob)] {
			return true
		}
		if !mustScanAll {
			break
		}
	}
	return false
}

// keyHashesToPin returns the hashesToPin of all versions of the named key.
func keyHashesToPin(view *fsm.View, name string) (hashes []dkek.Hash) {
	if key, ok := view.Key(name); ok {
		for v := range view.Versions(key.ID) {
			hashes = append(hashes, hashesToPin(view, v)...)
		}
	}
	return hashes
}
