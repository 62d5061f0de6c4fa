package transit

import (
	"context"
	"fmt"
	"maps"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// These key labels store Vault's per-key settings. See "Vault's ciphertexts and signatures" in docs/format.md.
const (
	labelDeletion   = keylabel.VaultDeletion   // deletion_allowed
	labelDecryption = keylabel.VaultDecryption // min_decryption_version: the oldest usable version; 0 counts as 1
	labelEncryption = keylabel.VaultEncryption // min_encryption_version: the oldest version that may encrypt or sign
)

func deletionAllowed(key api.Key) bool { return key.Labels[labelDeletion] == "true" }

// keyToChange looks up a key that is about to be modified. The current settings determine which changes are made, so
// it returns an error for a stale read, which no quorum has confirmed.
func (s *server) keyToChange(ctx context.Context, name string) (api.Key, error) {
	trackedCtx, wasStale := custodian.WithStaleTracking(ctx)
	key, err := s.lookUpKey(trackedCtx, name)
	if err == nil && wasStale() {
		err = s.explain(ctx, retry.StaleReadError(), api.VerbList, name)
	}
	return key, err
}

// configureKey applies the requested settings that differ from the key's current ones. A request that changes nothing
// requires only the permission to read the key. The settings are validated before any is changed.
func configureKey(s *server, ctx context.Context, q *request) (*response, error) {
	key, err := s.keyToChange(ctx, q.keyName)
	if err != nil {
		return nil, err
	}
	labels, err := updatedLabels(key, q.fields)
	if err != nil {
		return nil, err
	}
	defer s.keyCache.evict(q.keyName)

	// Update the schedule first, because only the cluster can check the period against its maximum.
	if key, err = s.updateSchedule(ctx, q, key); err != nil {
		return nil, err
	}
	if q.fields.has("min_decryption_version") {
		oldest := uint32(max(1, q.fields.number("min_decryption_version")))
		if key, err = s.applyMinDecryption(ctx, q, key, oldest); err != nil {
			return nil, err
		}
	}
	if !maps.Equal(labels, key.Labels) {
		if key, err = s.custodian.LabelKey(ctx, q.keyName, labels); err != nil {
			return nil, s.explain(ctx, err, api.VerbManage, q.keyName)
		}
	}
	return s.describeKey(ctx, q, key), nil
}

// updateSchedule applies auto_rotate_period if it differs from the key's period, and returns the resulting key.
func (s *server) updateSchedule(ctx context.Context, q *request, key api.Key) (api.Key, error) {
	period := q.fields.duration("auto_rotate_period")
	if !q.fields.has("auto_rotate_period") || int64(period/time.Second) == key.RotateEverySeconds {
		return key, nil
	}
	key, err := s.custodian.ScheduleRotation(ctx, q.keyName, period)
	if err != nil {
		return key, s.explain(ctx, err, api.VerbRotate, q.keyName)
	}
	return key, nil
}

// updatedLabels validates the settings and returns a copy of the key's labels with the settings applied. A setting
// that has its default value is stored without a label.
func updatedLabels(key api.Key, settings fields) (map[string]string, error) {
	labels := map[string]string{}
	maps.Copy(labels, key.Labels)
	set := func(label string, value, defaultValue any) {
		labels[label] = fmt.Sprint(value)
		if value == defaultValue {
			delete(labels, label)
		}
	}
	if settings.has("deletion_allowed") {
		set(labelDeletion, settings.flag("deletion_allowed"), false)
	}
	decryptFrom, encryptFrom := minDecryption(key), minEncryption(key)
	if settings.has("min_decryption_version") {
		decryptFrom = uint32(max(1, settings.number("min_decryption_version")))
		set(labelDecryption, decryptFrom, uint32(1))
	}
	if settings.has("min_encryption_version") {
		encryptFrom = uint32(settings.number("min_encryption_version"))
		set(labelEncryption, encryptFrom, uint32(0))
	}

	// Minimums that already conflict must not block a request that only changes other settings.
	setsMinimum := settings.has("min_encryption_version") || settings.has("min_decryption_version")
	switch {
	case decryptFrom > key.Newest:
		return nil, invalid("min_decryption_version: cannot set min decryption version of %d, latest key version is %d",
			decryptFrom, key.Newest)
	case encryptFrom > key.Newest:
		return nil, invalid("min_encryption_version: cannot set min encryption version of %d, latest key version is %d",
			encryptFrom, key.Newest)
	case encryptFrom > 0 && encryptFrom < decryptFrom && setsMinimum:
		return nil, invalid("min_encryption_version: must be 0, or at least min_decryption_version, which is %d",
			decryptFrom)
	case decryptFrom < min(minDecryption(key), oldestAvailable(key)) && !isAvailable(key.Versions[0]):
		// The request lowers the minimum to a version that has been deleted. The new minimum is below both the current
		// one and the oldest version that is not deleted. The last term checks that the key has a deleted version
		// before that one, and does not merely start at a number above 1.
		return nil, invalid("min_decryption_version: must be at least min_available_version, which is %d: %s",
			oldestAvailable(key), hints.For(cause.VersionsTrimmed, key.Name))
	}
	return labels, nil
}
