package custodian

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

func (r *remote) Certificate(ctx context.Context, key string) ([][]byte, error) {
	return r.client().Certificate(ctx, key)
}

func (r *remote) SetCertificate(ctx context.Context, key string, chain [][]byte) (api.Key, error) {
	return r.client().SetCertificate(ctx, key, chain)
}

func (r *remote) ScheduleRotation(ctx context.Context, name string, every time.Duration) (api.Key, error) {
	seconds := int64(every / time.Second)
	if seconds == 0 && every != 0 {
		// Truncated to 0, a fraction of a second would cancel the schedule. Send a value that the cluster rejects
		// instead: 1 for a positive fraction, which is too short, and a negative number for a negative one.
		seconds = min(1, int64(every))
	}
	return r.updateKey(ctx, api.KeySchedule, api.KeyScheduleRequest{Key: name, RotateEverySeconds: seconds})
}

// recordedAll is the wrapper that [Recorded] returns for a custodian that implements allExtensions. Each method
// forwards its call to that custodian through record, which reports the call's duration and error.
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
