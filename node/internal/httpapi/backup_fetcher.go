package httpapi

import (
	"context"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A fetcher is a client whose role is to download backups and store them on another machine. This file
// limits and audits its downloads.

// viewForBackup returns the newest replicated state. That requires a read barrier, a round trip to the Raft leader.
// Concurrent fetchers share one rate-limited barrier, so that a flood of their requests does not reach the leader.
func (r *request) viewForBackup(ctx context.Context) (*fsm.View, error) {
	if r.caller.Role == api.Fetcher {
		return r.node.BatchedLatestView(ctx)
	}
	return r.node.LatestView(ctx)
}

// beginFetch applies the rate limit to a fetcher's download of a backup of view, and audits the download. Unless it
// returns an error, the caller must call end after the download. Other roles are neither limited nor audited here.
//
// An audit sink is a destination for audit records. If a required sink is failing, the download still
// proceeds, because the outage might be the start of the disaster for which the backup is needed. The
// record stays queued for the sink. A node that has no sink although the policy requires one would never
// record the download, so it refuses.
func (r *request) beginFetch(ctx context.Context, view *fsm.View) (end func(), _ error) {
	if r.caller.Role != api.Fetcher {
		return func() {}, nil
	}
	if err := r.node.CheckRequiredSink(); err != nil {
		return nil, err
	}

	stored, _ := r.server.fetchLimits.LoadOrStore(r.caller.Fingerprint, new(fetchLimit))
	limit := stored.(*fetchLimit)
	// Delay is the pause between a node's automatic backups. It grows with the number of keys, as the cost of a
	// download does.
	refillInterval := backuppolicy.Delay(view) / 2
	if !limit.acquire(refillInterval) {
		return nil, &api.Error{
			Code:    api.CodeUnavailable,
			Message: "fetcher " + r.caller.Name + " is already downloading a backup, or has reached its rate limit",
			Hint:    "try again later; if several machines fetch backups, use a separate key for each",
		}
	}

	auditErr := r.node.RecordOperations(ctx, local.AuditedOperation{Caller: r.asCaller(), BackupIndex: view.Index()})
	r.node.Logger().Info("backup: sending to a fetcher", "name", r.caller.Name, "fingerprint", r.caller.Fingerprint,
		"index", view.Index(), "audit_pending", auditErr != nil)
	return limit.downloading.Unlock, nil
}

// fetchBurst is how many downloads a fetcher may make in quick succession.
const fetchBurst = 3

// fetchLimit bounds the work that one fetcher can cause at this node. Each download encodes the whole state, and
// holds that version of the state in memory until the fetcher has read it.
type fetchLimit struct {
	downloading sync.Mutex // held during a download; guards fullAt
	fullAt      time.Time  // when the full burst is available again
}

// acquire reports whether a download may begin, and if so locks l.downloading. After the burst, it allows one
// download per interval.
func (l *fetchLimit) acquire(interval time.Duration) bool {
	if !l.downloading.TryLock() {
		return false
	}
	// This is a token bucket: debt is how long the bucket would take to refill after this download.
	debt := max(time.Until(l.fullAt), 0) + interval
	if debt > fetchBurst*interval {
		l.downloading.Unlock()
		return false
	}
	l.fullAt = time.Now().Add(debt)
	return true
}
