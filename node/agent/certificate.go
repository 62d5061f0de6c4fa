package agent

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// Certifier has further methods of a [Custodian] whose keys have certificates. The result of [FromClient] is one.
type Certifier interface {
	// Certificate returns the chain of NAME or NAME@VERSION in DER, the key's own certificate first.
	Certificate(ctx context.Context, key string) ([][]byte, error)
	// SetCertificate replaces that chain. An empty one removes it. The caller needs the right to manage keys.
	SetCertificate(ctx context.Context, key string, chain [][]byte) (api.Key, error)
}

// Scheduler has a further method of a [Custodian] whose keys can be rotated on a schedule. The result of [FromClient] is one.
type Scheduler interface {
	// ScheduleRotation has a key rotated whenever its newest version is this old. 0 ends that.
	ScheduleRotation(ctx context.Context, name string, every time.Duration) (api.Key, error)
}

// allExtensions is a custodian with all further methods.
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
		seconds = int64(min(1, every)) // less than a second is too short, and does not end a schedule
	}
	return r.updateKey(ctx, api.KeySchedule, api.KeyScheduleRequest{Key: name, RotateEverySeconds: seconds})
}

type recordedAll struct {
	*recordedMarker
	all allExtensions
}

func (r *recordedAll) Certificate(ctx context.Context, key string) ([][]byte, error) {
	return record(r.recorded, ctx, "certificate", key, func() ([][]byte, error) { return r.all.Certificate(ctx, key) })
}

func (r *recordedAll) SetCertificate(ctx context.Context, key string, chain [][]byte) (api.Key, error) {
	return record(r.recorded, ctx, "set certificate", key, func() (api.Key, error) { return r.all.SetCertificate(ctx, key, chain) })
}

func (r *recordedAll) ScheduleRotation(ctx context.Context, name string, every time.Duration) (api.Key, error) {
	return record(r.recorded, ctx, "schedule", name, func() (api.Key, error) { return r.all.ScheduleRotation(ctx, name, every) })
}
