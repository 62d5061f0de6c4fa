package dkek

import (
	"sync"
)

// ReleaseCollector collects releases for one requester until t are good. It keeps them sealed, and opens
// only one at a time. Safe for concurrent use.
type ReleaseCollector struct {
	redacted
	sharing *Sharing
	key     *RecipientKey

	mu              sync.Mutex
	releases        map[NodeID]verifiedRelease
	verifiedHolders []NodeID // the holders of good releases, as they came
}

// verifiedRelease is one good release: sealed, or the requester's own bundle.
type verifiedRelease struct {
	sealed     SealedShare
	transcript []byte
	ownShare   *Share
}

// NewReleaseCollector starts to collect releases that are sealed to key. The caller wipes the key. The
// sharing must not change meanwhile.
func NewReleaseCollector(sharing *Sharing, key *RecipientKey) (*ReleaseCollector, error) {
	if err := sharing.Validate(); err != nil {
		return nil, err
	}
	return &ReleaseCollector{sharing: sharing, key: key, releases: make(map[NodeID]verifiedRelease)}, nil
}

// Add opens a release, checks all of it, wipes what it opened and keeps the ciphertext. A refused
// release changes nothing. The error names who lies, and the holder may send a better release.
func (g *ReleaseCollector) Add(holder NodeID, sealed SealedShare, info []byte) error {
	bundle, err := OpenRelease(g.key, sealed, info, g.sharing, holder)
	if err != nil {
		return err
	}
	bundle.Wipe()
	return g.addVerified(holder, verifiedRelease{sealed: sealed, transcript: append([]byte(nil), info...)})
}

// AddOwn makes the requester's own share one of the t. The caller wipes the bundle, but not while
// this Gather is in use.
func (g *ReleaseCollector) AddOwn(bundle *Share) error {
	if err := bundle.Verify(g.sharing); err != nil {
		return err
	}
	return g.addVerified(bundle.holder, verifiedRelease{ownShare: bundle})
}

func (g *ReleaseCollector) addVerified(holder NodeID, r verifiedRelease) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if _, twice := g.releases[holder]; twice {
		return &ShareError{Op: "gather", Holder: holder, Reason: Duplicate}
	}
	g.releases[holder] = r
	g.verifiedHolders = append(g.verifiedHolders, holder)
	return nil
}

// VerifiedHolders returns the holders whose releases are good, in the order they came.
func (g *ReleaseCollector) VerifiedHolders() []NodeID {
	g.mu.Lock()
	defer g.mu.Unlock()
	return append([]NodeID(nil), g.verifiedHolders...)
}

// Quorum returns the first t good holders, the same at every call, or an error
// that is [TooFewShares].
func (g *ReleaseCollector) Quorum() ([]NodeID, error) {
	good, t := g.VerifiedHolders(), g.sharing.Plan.Threshold
	if len(good) < t {
		return nil, tooFewSharesError("gather", len(good), t)
	}
	return good[:t], nil
}

// ComputePartial opens the holder's release again and scales it for the quorum: that of [ReleaseCollector.Quorum],
// or any other t good holders. Take one partial at a time, import it, wipe it.
func (g *ReleaseCollector) ComputePartial(quorum []NodeID, holder NodeID) (*Secret, error) {
	g.mu.Lock()
	r, good := g.releases[holder]
	g.mu.Unlock()
	if !good {
		return nil, &ShareError{Op: "gather", Holder: holder, Reason: NotParticipant, Detail: "nothing good came from it"}
	}
	if r.ownShare != nil {
		return ComputePartial(g.sharing, quorum, r.ownShare)
	}
	bundle, err := OpenRelease(g.key, r.sealed, r.transcript, g.sharing, holder)
	if err != nil {
		return nil, err
	}
	defer bundle.Wipe()
	return ComputePartial(g.sharing, quorum, bundle)
}
