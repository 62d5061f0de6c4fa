package agent

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// Manager has further methods of a [Custodian] that can also change existing keys. The result
// of [FromClient] is a Manager; its caller needs the right to manage keys.
type Manager interface {
	// EnableKey allows the use of NAME@VERSION, or with NAME of all versions. DisableKey
	// forbids it.
	EnableKey(ctx context.Context, key string) (api.Key, error)
	DisableKey(ctx context.Context, key string) (api.Key, error)
	// DeleteKey deletes NAME or NAME@VERSION, which cannot be used from then on. It is destroyed after the
	// wait that the cluster's policy sets.
	DeleteKey(ctx context.Context, name string) (api.Key, error)
	// LabelKey replaces all labels of a key.
	LabelKey(ctx context.Context, name string, labels map[string]string) (api.Key, error)
}

// Marker is a [Manager] with which a program can enable only what it has disabled itself. The result
// of [FromClient] is a Marker. A cluster below command version 8 refuses both methods with
// [api.CodeWrongState], and a node of an earlier release with [api.CodeNotFound].
type Marker interface {
	Manager
	// DisableMarked is DisableKey, and gives the mark to the versions that were enabled. Any
	// other disabling clears it, as do enabling, a deletion, a restore and a recovery.
	DisableMarked(ctx context.Context, key, mark string) (api.Key, error)
	// EnableMarked is EnableKey for the versions that have the mark. It is no error if none has.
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

func (r *remote) updateKey(ctx context.Context, route string, request any) (api.Key, error) {
	var key api.Key
	_, err := r.Do(ctx, route, request, &key)
	return key, err
}
