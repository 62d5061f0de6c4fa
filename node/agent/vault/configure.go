package vault

import (
	"context"
	"fmt"
	"maps"
	"time"

	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/agent/internal/stale"
	"github.com/keycustodian/keycustodian/node/api"
)

// The labels in which a key keeps its settings: docs/format.md, "Vault's ciphertexts and signatures".
const (
	labelDeletion   = keylabel.VaultDeletion
	labelDecryption = keylabel.VaultDecryption
	labelEncryption = keylabel.VaultEncryption
)

func deletionAllowed(key api.Key) bool { return key.Labels[labelDeletion] == "true" }

func (s *server) manager() (agent.Manager, error) {
	if m, ok := s.custodian.(agent.Manager); ok {
		return m, nil
	}
	return nil, invalid("keys are not changed or deleted here: use nodectl key")
}

// keyToChange looks up a key whose present settings decide what has to be changed, so a majority must confirm them.
func (s *server) keyToChange(ctx context.Context, name string) (api.Key, error) {
	watched, wasStale := stale.WithTracking(ctx)
	key, err := s.key(watched, name)
	if err == nil && wasStale() {
		err = s.explain(ctx, retry.StaleReadError(), api.VerbList, name)
	}
	return key, err
}

// configureKey changes only the settings that differ from the request. Without a difference
// it needs no right. It checks all settings before it changes one.
func configureKey(s *server, ctx context.Context, q *request) (*answer, error) {
	key, err := s.keyToChange(ctx, q.key)
	if err != nil {
		return nil, err
	}
	labels, err := wantedLabels(key, q.fields)
	if err != nil {
		return nil, err
	}
	defer s.recent.forget(q.key)
	if key, err = s.schedule(ctx, q, key); err != nil { // first: only the cluster knows the longest period
		return nil, err
	}
	if q.fields.has("min_decryption_version") {
		if key, err = s.setMinimum(ctx, q, key, uint32(max(1, q.fields.number("min_decryption_version")))); err != nil {
			return nil, err
		}
	}
	if !maps.Equal(labels, key.Labels) {
		manager, err := s.manager()
		if err != nil {
			return nil, err
		}
		if key, err = manager.LabelKey(ctx, q.key, labels); err != nil {
			return nil, s.explain(ctx, err, api.VerbManage, q.key)
		}
	}
	return s.describe(ctx, q, key), nil
}

// schedule sets auto_rotate_period if the request has another one, and returns the key after that.
func (s *server) schedule(ctx context.Context, q *request, key api.Key) (api.Key, error) {
	every := q.fields.duration("auto_rotate_period")
	if !q.fields.has("auto_rotate_period") || int64(every/time.Second) == key.RotateEverySeconds {
		return key, nil
	}
	scheduler, ok := s.custodian.(agent.Scheduler)
	if !ok {
		return key, invalid("auto_rotate_period: keys get no schedule here: use nodectl key schedule")
	}
	key, err := scheduler.ScheduleRotation(ctx, q.key, every)
	if err != nil {
		return key, s.explain(ctx, err, api.VerbRotate, q.key)
	}
	return key, nil
}

// wantedLabels returns the labels of a key with the settings of a request. A setting with its
// default value has no label.
func wantedLabels(key api.Key, wanted fields) (map[string]string, error) {
	labels := map[string]string{}
	maps.Copy(labels, key.Labels)
	set := func(label string, value, otherwise any) {
		if labels[label] = fmt.Sprint(value); value == otherwise {
			delete(labels, label)
		}
	}
	if wanted.has("deletion_allowed") {
		set(labelDeletion, wanted.flag("deletion_allowed"), false)
	}
	decryption, encryption := minDecryption(key), minEncryption(key)
	if wanted.has("min_decryption_version") {
		decryption = uint32(max(1, wanted.number("min_decryption_version")))
		set(labelDecryption, decryption, uint32(1))
	}
	if wanted.has("min_encryption_version") {
		encryption = uint32(wanted.number("min_encryption_version"))
		set(labelEncryption, encryption, uint32(0))
	}
	switch {
	case decryption > key.Newest:
		return nil, invalid("min_decryption_version: cannot set min decryption version of %d, latest key version is %d", decryption, key.Newest)
	case encryption > key.Newest:
		return nil, invalid("min_encryption_version: cannot set min encryption version of %d, latest key version is %d", encryption, key.Newest)
	case encryption > 0 && encryption < decryption && (wanted.has("min_encryption_version") || wanted.has("min_decryption_version")):
		return nil, invalid("min_encryption_version: want 0, or at least min_decryption_version, which is %d", decryption)
	case decryption < min(minDecryption(key), oldestAvailable(key)) && !kept(key.Versions[0]):
		return nil, invalid("min_decryption_version: want at least min_available_version, which is %d: "+
			"nodectl key undelete %s@VERSION brings a version back until it is destroyed", oldestAvailable(key), key.Name)
	}
	return labels, nil
}
