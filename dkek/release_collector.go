package dkek

import (
	"sync"
)

// A ReleaseCollector collects the shares that holders release to a node which needs to load the DKEK
// into a device. Once a threshold of releases has been verified, the node chooses exactly a threshold
// of their holders. Such a set of holders is called a quorum here, and is unrelated to a Raft quorum.
// From each chosen holder's share, the node computes that holder's contribution to the DKEK, called a
// partial. The XOR of the quorum's partials is the DKEK.
//
// A threshold of plaintext shares would reveal the DKEK, so the collector stores the releases in
// encrypted form, and decrypts one only for the duration of a method call.
//
// A ReleaseCollector is safe for concurrent use.
type ReleaseCollector struct {
	// redacted prevents the collector from being logged or serialised.
	redacted
	sharing *Sharing
	key     *RecipientKey // decrypts the releases

	mu              sync.Mutex                 // protects the following fields
	releases        map[NodeID]verifiedRelease // by holder
	verifiedHolders []NodeID                   // the keys of releases, in order of arrival
}

// A verifiedRelease is a share that has passed verification. It is either another holder's encrypted
// release, or the collecting node's own share.
type verifiedRelease struct {
	sealed     SealedShare
	transcript []byte // needed to decrypt sealed again
	ownShare   *Share // if non-nil, the other fields are unused
}

// NewReleaseCollector returns a collector for shares of sharing that are encrypted to key. The caller
// must not modify sharing while the collector is in use, and must wipe key afterwards.
func NewReleaseCollector(sharing *Sharing, key *RecipientKey) (*ReleaseCollector, error) {
	if err := sharing.Validate(); err != nil {
		return nil, err
	}
	return &ReleaseCollector{sharing: sharing, key: key, releases: make(map[NodeID]verifiedRelease)}, nil
}

// Add decrypts and verifies holder's release, but stores only its ciphertext. transcript is an opaque
// byte string that identifies the release and its ceremony. It is bound into the encryption, so it must
// be the one that the holder passed to [Share.SealRelease].
//
// If the release is rejected, the error names the holder and the collector is unchanged, so the
// holder may try again. A second valid release from the same holder is rejected as [Duplicate].
func (c *ReleaseCollector) Add(holder NodeID, sealed SealedShare, transcript []byte) error {
	share, err := OpenRelease(c.key, sealed, transcript, c.sharing, holder)
	if err != nil {
		return err
	}
	share.Wipe()
	return c.addVerified(holder, verifiedRelease{sealed: sealed, transcript: append([]byte(nil), transcript...)})
}

// AddOwn verifies the collecting node's own share and counts it towards the threshold. The collector
// does not copy the share. The caller must wipe it, but not while the collector is in use.
func (c *ReleaseCollector) AddOwn(share *Share) error {
	if err := share.Verify(c.sharing); err != nil {
		return err
	}
	return c.addVerified(share.holder, verifiedRelease{ownShare: share})
}

// addVerified stores release, unless holder already has one in the collector.
func (c *ReleaseCollector) addVerified(holder NodeID, release verifiedRelease) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, exists := c.releases[holder]; exists {
		return &ShareError{Op: "gather", Holder: holder, Reason: Duplicate}
	}
	c.releases[holder] = release
	c.verifiedHolders = append(c.verifiedHolders, holder)
	return nil
}

// VerifiedHolders returns the holders whose shares have been added, in order of arrival.
func (c *ReleaseCollector) VerifiedHolders() []NodeID {
	c.mu.Lock()
	defer c.mu.Unlock()
	return append([]NodeID(nil), c.verifiedHolders...)
}

// Quorum returns the first t verified holders, where t is the sharing's threshold. Releases that
// arrive later do not change the result. If there are fewer than t, the error wraps [TooFewShares].
func (c *ReleaseCollector) Quorum() ([]NodeID, error) {
	holders := c.VerifiedHolders()
	t := c.sharing.Plan.Threshold
	if len(holders) < t {
		return nil, tooFewSharesError("gather", len(holders), t)
	}
	return holders[:t], nil
}

// ComputePartial returns holder's partial for quorum, as the function [ComputePartial] does. quorum
// is the result of [ReleaseCollector.Quorum], or any other threshold of verified holders.
//
// To keep the DKEK out of memory, the caller should import each partial into the device and wipe it
// before computing the next.
func (c *ReleaseCollector) ComputePartial(quorum []NodeID, holder NodeID) (*Secret, error) {
	c.mu.Lock()
	release, ok := c.releases[holder]
	c.mu.Unlock()
	if !ok {
		return nil, &ShareError{
			Op:     "gather",
			Holder: holder,
			Reason: NotParticipant,
			Detail: "nothing good came from it",
		}
	}
	if release.ownShare != nil {
		return ComputePartial(c.sharing, quorum, release.ownShare)
	}

	share, err := OpenRelease(c.key, release.sealed, release.transcript, c.sharing, holder)
	if err != nil {
		return nil, err
	}
	defer share.Wipe()
	return ComputePartial(c.sharing, quorum, share)
}
