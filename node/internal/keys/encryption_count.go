package keys

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// An AES key version may encrypt at most [fsm.MaxEncryptions] messages. Encryptions are too frequent to commit, and
// exact counters would need memory for every key and be lost in a crash. Each node therefore samples the encryptions
// of its own device at random, and commits each sample as [encryptionsPerSample] encryptions. The count is right on
// average, however the load is spread over nodes and keys. A restart loses only the samples that are not committed.
//
// At the limit, the count has a standard deviation of 1.6%. That is harmless: the chance of a repeated nonce reaches
// the 2^-32 that NIST permits only after 41% more encryptions.

const (
	encryptionsPerSample = 1 << 20

	// encryptionReportInterval is how often a node commits its samples, if it has any.
	encryptionReportInterval = rotationCheckInterval
)

// An encryptionCounter holds the sampled encryptions that are not committed yet. The zero value is ready to use. It is
// safe for concurrent use.
type encryptionCounter struct {
	// uncommitted is replaced and never modified, so that encryptions can read it without a lock.
	uncommitted atomic.Pointer[map[fsm.VersionRef]int64]
	mu          sync.Mutex  // serialises the replacements
	samplesAll  atomic.Bool // set by tests
}

// sample records one encryption with a version.
func (c *encryptionCounter) sample(ref fsm.VersionRef) {
	if rand.Uint32N(encryptionsPerSample) == 0 || c.samplesAll.Load() {
		c.add(ref, encryptionsPerSample)
	}
}

// add changes the uncommitted count of a version.
func (c *encryptionCounter) add(ref fsm.VersionRef, delta int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	counts := map[fsm.VersionRef]int64{}
	maps.Copy(counts, c.counts())
	counts[ref] += delta
	if counts[ref] == 0 {
		delete(counts, ref)
	}
	c.uncommitted.Store(&counts)
}

// counts returns the uncommitted counts, which the caller must not modify.
func (c *encryptionCounter) counts() map[fsm.VersionRef]int64 {
	if counts := c.uncommitted.Load(); counts != nil {
		return *counts
	}
	return nil
}

// checkLimit returns an error if a version must not encrypt any more. It includes the uncommitted count, so that the
// limit also applies to a node that has no quorum.
func (c *encryptionCounter) checkLimit(view *fsm.View, key *fsm.Key, version *fsm.Version) error {
	if view.EncryptionCount(version.Ref()).Count+uint64(c.counts()[version.Ref()]) < fsm.MaxEncryptions {
		return nil
	}
	err := &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
		"%s@%d has encrypted 2^32 messages, the limit of AES-GCM, and now only decrypts", key.Name, version.N)}
	if version.N < key.Newest {
		err.Message += fmt.Sprintf(": encrypt with version %d", key.Newest)
		return err
	}
	return cause.NewestExhausted.Wrap(err, key.Name)
}

// commitEncryptions adds this node's samples to the replicated counts. The samples stay in memory until that
// succeeds, so a proposal whose outcome is unknown may count twice, which is the safe direction.
func (k *Keys) commitEncryptions(ctx context.Context) {
	if k.node.View().CommandVersion() < fsm.EncryptionCountsSince {
		return
	}
	for ref, count := range k.encryptions.counts() {
		proposeCtx, cancel := local.WithProposeTimeout(ctx)
		_, err := k.node.ProposeAsSelf(proposeCtx, &fsm.KeyEncrypted{Version: ref, Count: uint64(count)})
		cancel()
		if err != nil && !errors.Is(err, fsm.NotFound) { // the version may be destroyed, or lost in a restore
			return
		}
		k.encryptions.add(ref, -count)
	}
}

// StillEncrypts reports whether callers encrypt with the version of key that has the given count. That version must be
// enabled. Unless it is the newest, it must have been counted in the last day, and after the callers have had time to
// notice the latest rotation.
func StillEncrypts(view *fsm.View, key *fsm.Key, count *fsm.EncryptionCount, now time.Time) bool {
	if version, ok := view.Version(key.ID, count.N); !ok || version.State != fsm.Enabled {
		return false
	}
	newest, ok := view.Version(key.ID, key.Newest)
	if !ok || count.N == newest.N {
		return true
	}
	countedAt := time.UnixMilli(count.CountedAt)
	return countedAt.Sub(time.UnixMilli(newest.Created)) > RotationGracePeriod && now.Sub(countedAt) < 24*time.Hour
}
