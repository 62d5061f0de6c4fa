package vault

import (
	"context"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// labelDeletion is the label of keys that clients may delete through this API.
const labelDeletion = "vault-deletion-allowed"

func deletionAllowed(key api.Key) bool { return key.Labels[labelDeletion] == "true" }

// oldestAvailable returns the first version that is not destroyed, 0 where none is destroyed.
func oldestAvailable(key api.Key) uint32 {
	for _, v := range key.Versions {
		if !v.Gone() {
			if v.Number == 1 {
				return 0
			}
			return v.Number
		}
	}
	return 0
}

// oldestUsable returns the version before which all are disabled, 1 where none is. Deleted
// versions do not count, because they cannot be enabled again.
func oldestUsable(key api.Key) uint32 {
	oldest := uint32(1)
	for _, v := range key.Versions {
		switch v.State {
		case api.VersionEnabled:
			return oldest
		case api.VersionDisabled:
			oldest = v.Number + 1
		}
	}
	return oldest
}

func (s *server) manager() (agent.Manager, error) {
	if m, ok := s.custodian.(agent.Manager); ok {
		return m, nil
	}
	return nil, invalid("keys are not changed or deleted here: use nodectl key")
}

// configureKey changes only the settings that differ from the request. Without a difference
// it needs no right.
func configureKey(s *server, ctx context.Context, q *request) (*answer, error) {
	if err := q.refuseOptions(); err != nil {
		return nil, err
	}
	if err := q.fields.refuse("the newest version encrypts", "min_encryption_version"); err != nil {
		return nil, err
	}
	key, err := s.key(ctx, q.key)
	if err != nil {
		return nil, err
	}
	if key, err = s.allowDeletion(ctx, key, q.fields); err != nil {
		return nil, err
	}
	if key, err = s.allowVersions(ctx, key, q.fields); err != nil {
		return nil, err
	}
	return &answer{data: describe(q.mount, key)}, nil
}

func (s *server) allowDeletion(ctx context.Context, key api.Key, wanted fields) (api.Key, error) {
	allowed, err := wanted.flag("deletion_allowed")
	if err != nil || !wanted.has("deletion_allowed") || allowed == deletionAllowed(key) {
		return key, err
	}
	manager, err := s.manager()
	if err != nil {
		return key, err
	}
	labels := maps.Clone(key.Labels)
	if labels == nil {
		labels = map[string]string{}
	}
	delete(labels, labelDeletion)
	if allowed {
		labels[labelDeletion] = "true"
	}
	changed, err := manager.LabelKey(ctx, key.Name, labels)
	if err != nil {
		return key, s.explain(ctx, err, api.VerbManage, key.Name)
	}
	return changed, nil
}

// allowVersions disables the versions before min_decryption_version. It enables the disabled
// versions from there up to the former minimum.
func (s *server) allowVersions(ctx context.Context, key api.Key, wanted fields) (api.Key, error) {
	number, err := wanted.number("min_decryption_version", 0)
	oldest, former := uint32(max(1, number)), oldestUsable(key)
	if err != nil || !wanted.has("min_decryption_version") || oldest == former {
		return key, err
	}
	if oldest > key.Newest {
		return key, invalid("min_decryption_version: cannot set min decryption version of %d, latest key version is %d", oldest, key.Newest)
	}
	manager, err := s.manager()
	if err != nil {
		return key, err
	}
	for _, v := range key.Versions {
		change := manager.DisableKey
		switch {
		case v.Number < oldest && v.State == api.VersionEnabled:
		case v.Number >= oldest && v.Number < former && v.State == api.VersionDisabled:
			change = manager.EnableKey
		default:
			continue
		}
		if key, err = change(ctx, agent.Ref(key.Name, v.Number)); err != nil {
			return key, s.explain(ctx, err, api.VerbManage, key.Name)
		}
	}
	return key, nil
}

// deleteKey starts the wait after which a key is destroyed, and tells the client when the
// wait ends. For the client the key is gone at once, because it cannot be used or read any
// more.
func deleteKey(s *server, ctx context.Context, q *request) (*answer, error) {
	key, err := s.key(ctx, q.key)
	if err != nil {
		return nil, err
	}
	if !deletionAllowed(key) {
		return nil, invalid("deletion is not allowed for this key: set deletion_allowed at keys/%s/config first", strings.TrimPrefix(q.key, q.mount+"/"))
	}
	manager, err := s.manager()
	if err != nil {
		return nil, err
	}
	key, err = manager.DeleteKey(ctx, q.key)
	s.recent.forget(q.key)
	if err != nil {
		return nil, s.explain(ctx, err, api.VerbManage, q.key)
	}
	return &answer{warnings: []string{fmt.Sprintf("key %s cannot be used any more, but is not destroyed before %s: "+
		"until then nodectl key undelete %s brings it back. Its name is not used again",
		q.key, destroyedAt(key).Format(time.RFC3339), q.key)}}, nil
}

// destroyedAt is when the last version of a deleted key is destroyed.
func destroyedAt(key api.Key) time.Time {
	var last time.Time
	for _, v := range key.Versions {
		if v.DeleteAt != nil && v.DeleteAt.After(last) {
			last = *v.DeleteAt
		}
	}
	return last.UTC()
}
