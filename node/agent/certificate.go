package agent

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// Certifier is an optional interface for a [Custodian] that stores certificates with its keys. The result of
// [FromClient] implements it.
type Certifier interface {
	// Certificate returns the DER-encoded chain of NAME or NAME@VERSION, starting with the key's own certificate.
	Certificate(ctx context.Context, key string) ([][]byte, error)
	// SetCertificate replaces a key's chain, or removes it if chain is empty. It requires permission to manage keys.
	SetCertificate(ctx context.Context, key string, chain [][]byte) (api.Key, error)
}

// Scheduler is an optional interface for a [Custodian] that can rotate keys on a schedule. The result of [FromClient]
// implements it.
type Scheduler interface {
	// ScheduleRotation makes the cluster rotate a key whenever its newest version reaches the given age. A duration of
	// 0 cancels the schedule.
	ScheduleRotation(ctx context.Context, name string, every time.Duration) (api.Key, error)
}

// allExtensions combines the optional interfaces that this package defines for a [Custodian].
type allExtensions interface {
	Marker
	Certifier
	Scheduler
	HMACer
}

var _ allExtensions = (*remote)(nil)

func (r *remote) ScheduleRotation(ctx context.Context, name string, every time.Duration) (api.Key, error) {
	seconds := int64(every / time.Second)
	if seconds == 0 {
		// A fraction of a second must be rejected as too short. Truncated to 0, it would cancel the schedule.
		seconds = int64(min(1, every))
	}
	return r.updateKey(ctx, api.KeySchedule, api.KeyScheduleRequest{Key: name, RotateEverySeconds: seconds})
}

// recordedAll is the result of [Recorded] for a custodian that implements allExtensions.
type recordedAll struct {
	*recordedMarker
	all allExtensions
}

func (r *recordedAll) Certificate(ctx context.Context, key string) ([][]byte, error) {
	return record(r.recorded, ctx, "certificate", key, func() ([][]byte, error) { return r.all.Certificate(ctx, key) })
}

func (r *recordedAll) SetCertificate(ctx context.Context, key string, chain [][]byte) (api.Key, error) {
	return record(r.recorded, ctx, "set certificate", key,
		func() (api.Key, error) { return r.all.SetCertificate(ctx, key, chain) })
}

func (r *recordedAll) ScheduleRotation(ctx context.Context, name string, every time.Duration) (api.Key, error) {
	return record(r.recorded, ctx, "schedule", name,
		func() (api.Key, error) { return r.all.ScheduleRotation(ctx, name, every) })
}
