package custodian

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// Manager is an optional interface for a [Custodian] that can modify existing keys. The result of [FromClient]
// implements it. The methods require permission to manage keys.
type Manager interface {
	// EnableKey enables the version NAME@VERSION, or all versions of NAME.
	EnableKey(ctx context.Context, key string) (api.Key, error)
	// DisableKey disables the version NAME@VERSION, or all versions of NAME.
	DisableKey(ctx context.Context, key string) (api.Key, error)
	// DeleteKey deletes NAME or NAME@VERSION. The key or version becomes unusable immediately, and is destroyed after
	// the waiting period in the cluster's policy.
	DeleteKey(ctx context.Context, name string) (api.Key, error)
	// LabelKey replaces all labels of a key.
	LabelKey(ctx context.Context, name string, labels map[string]string) (api.Key, error)
}

// Marker is a [Manager] that can tag the versions that it disables, so that a program can later enable only those. The
// result of [FromClient] implements it.
type Marker interface {
	Manager
	// DisableMarked is like DisableKey, but tags the versions that were enabled with mark, a string of 1 to 64 bytes.
	// A version loses its mark when it is enabled, deleted or disabled in another way, and in a restore or a recovery.
	DisableMarked(ctx context.Context, key, mark string) (api.Key, error)
	// EnableMarked is like EnableKey, but enables only the versions tagged with mark. It succeeds if there are none.
	EnableMarked(ctx context.Context, key, mark string) (api.Key, error)
}

var _ Marker = (*remote)(nil)

func (r *remote) DisableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	return r.updateKey(ctx, api.KeyDisableMarked, api.KeyMarkRequest{Key: key, Mark: mark})
}

func (r *remote) EnableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	return r.updateKey(ctx, api.KeyEnableMarked, api.KeyMarkRequest{Key: key, Mark: mark})
}

func (r *remote) EnableKey(ctx context.Context, key string) (api.Key, error) {
	return r.updateKey(ctx, api.KeyEnable, api.KeyRequest{Key: key})
}

func (r *remote) DisableKey(ctx context.Context, key string) (api.Key, error) {
	return r.updateKey(ctx, api.KeyDisable, api.KeyRequest{Key: key})
}

func (r *remote) DeleteKey(ctx context.Context, name string) (api.Key, error) {
	return r.updateKey(ctx, api.KeyDelete, api.KeyDeleteRequest{Key: name})
}

func (r *remote) LabelKey(ctx context.Context, name string, labels map[string]string) (api.Key, error) {
	return r.updateKey(ctx, api.KeyLabels, api.KeyLabelsRequest{Key: name, Labels: labels})
}

// updateKey sends a request that modifies a key, and returns the updated key.
func (r *remote) updateKey(ctx context.Context, route string, request any) (api.Key, error) {
	var key api.Key
	_, err := r.client().Do(ctx, route, request, &key)
	r.seen.Record(key.Name, key.Newest)
	return key, err
}
