package transit

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// deleteKey schedules a key for destruction after the cluster's waiting period, and reports the time in a warning.
// To the client the key appears deleted immediately, because it can no longer be used or read.
func deleteKey(s *server, ctx context.Context, q *request) (*response, error) {
	key, err := s.keyToChange(ctx, q.keyName)
	if err != nil {
		return nil, err
	}
	if !deletionAllowed(key) {
		return nil, invalid("deletion is not allowed for this key: set deletion_allowed at keys/%s/config first",
			strings.TrimPrefix(q.keyName, q.mount+"/"))
	}

	key, err = s.custodian.DeleteKey(ctx, q.keyName)
	s.keyCache.evict(q.keyName)
	if err != nil {
		return nil, s.explain(ctx, err, api.VerbManage, q.keyName)
	}
	return &response{warnings: []string{fmt.Sprintf(
		"key %s can no longer be used, but will not be destroyed before %s: %s. Its name cannot be reused", q.keyName,
		destroyedAt(key).Format(time.RFC3339), hints.For(cause.KeyJustDeleted, q.keyName))}}, nil
}

// destroyedAt returns the latest time at which a version of key is scheduled for destruction.
func destroyedAt(key api.Key) time.Time {
	var last time.Time
	for _, v := range key.Versions {
		if v.DeleteAt != nil && v.DeleteAt.After(last) {
			last = *v.DeleteAt
		}
	}
	return last.UTC()
}

// trimKey deletes the versions below the request's min_available_version, with the same waiting period as deleteKey.
//
// The value must not exceed either of two Vault settings of the key: min_decryption_version, the oldest usable
// version, and min_encryption_version, the oldest that may encrypt or sign. No version below min_decryption_version is
// enabled, so trimKey deletes only disabled versions. An unset min_encryption_version is 0, and prevents any trimming.
func trimKey(s *server, ctx context.Context, q *request) (*response, error) {
	key, err := s.keyToChange(ctx, q.keyName)
	if err != nil {
		return nil, err
	}
	oldest := uint32(q.fields.number("min_available_version"))
	switch limit := min(minDecryption(key), minEncryption(key)); {
	case oldest == 0:
		return nil, invalid("missing min_available_version: specify the oldest version to keep")
	case oldest < oldestAvailable(key):
		return nil, invalid("min_available_version cannot be lowered: %s", hints.For(cause.VersionsTrimmed, q.keyName))
	case oldest > limit:
		return nil, invalid(
			"min_available_version: raise min_decryption_version and min_encryption_version to %d first", oldest)
	}

	trimmed := false
	for _, v := range key.Versions {
		if v.Number < oldest && isAvailable(v) {
			if key, err = s.custodian.DeleteKey(ctx, custodian.Ref(q.keyName, v.Number)); err != nil {
				return nil, s.explain(ctx, err, api.VerbManage, q.keyName)
			}
			trimmed = true
		}
	}
	if trimmed {
		q.warn("the versions before %d will be destroyed after the cluster's waiting period, the last at %s: %s",
			oldest, destroyedAt(key).Format(time.RFC3339), hints.For(cause.VersionsTrimmed, q.keyName))
	}
	return s.describeKey(ctx, q, key), nil
}
