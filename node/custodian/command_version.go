package custodian

import (
	"context"
	"time"
)

// commandVersionTTL is how long the agent assumes that a cluster with too low a command version has not been upgraded.
const commandVersionTTL = time.Second

// cachedCommandVersion is the command version that a node has reported.
type cachedCommandVersion struct {
	version   uint64 // 0 if the node is of release 0.8.0, which does not report it
	fetchedAt time.Time
}

// HasCommandVersion implements [Custodian]. A cluster's version only rises, so once that is high enough,
// the cluster is not queried again.
func (r *remote) HasCommandVersion(ctx context.Context, version uint64) (bool, error) {
	cached := r.commandVersion.Load()
	if cached != nil && (cached.version >= version || time.Since(cached.fetchedAt) < commandVersionTTL) {
		return cached.version >= version, nil
	}
	identity, err := r.client().WhoAmI(ctx)
	if err != nil {
		return false, err
	}
	r.commandVersion.Store(&cachedCommandVersion{identity.CommandVersion, time.Now()})
	return identity.CommandVersion >= version, nil
}
