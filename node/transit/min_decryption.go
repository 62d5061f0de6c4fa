package transit

// This file implements min_decryption_version, Vault's setting for the oldest usable version of a key, by disabling the
// older versions in the cluster. Each such version gets a mark, a string that records why it was disabled. Lowering the
// minimum enables only the marked versions, and so never one that an operator has disabled.

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// minimumMark identifies the versions that were disabled because of min_decryption_version. Its text is the name of
// the key label that stores the setting.
const minimumMark = labelDecryption

// applyMinDecryption enables and disables versions to match a min_decryption_version of oldest, and returns the updated
// key. It warns about versions at or above oldest that remain disabled, because the client expects them to be usable.
func (s *server) applyMinDecryption(ctx context.Context, q *request, key api.Key, oldest uint32) (api.Key, error) {
	key, err := s.enableFrom(ctx, key, oldest)
	if err != nil {
		return key, err
	}
	if key, err = s.disableBefore(ctx, key, oldest); err != nil {
		return key, err
	}

	var disabled []uint32
	for _, v := range key.Versions {
		if v.Number >= oldest && v.State == api.VersionDisabled {
			disabled = append(disabled, v.Number)
		}
	}
	if len(disabled) > 0 {
		q.warn("versions %v stay disabled, "+
			"because min_decryption_version re-enables only the versions that it disabled: %s",
			disabled, hints.For(cause.VersionsDisabled, q.keyName))
	}
	return key, nil
}

// enableFrom enables the versions at or above oldest that carry minimumMark. The cluster checks the mark, because an
// operator may have disabled a version since the key was read. Versions are enabled from newest to oldest, so that the
// reported min_decryption_version is still correct if a step fails.
func (s *server) enableFrom(ctx context.Context, key api.Key, oldest uint32) (api.Key, error) {
	name, previousMin := key.Name, minDecryption(key)
	for _, v := range slices.Backward(key.Versions) {
		if v.Number < oldest || v.State != api.VersionDisabled {
			continue
		}
		if v.Mark != minimumMark && v.Number >= previousMin {
			continue // the previous minimum allowed this version, so it was disabled for another reason
		}
		// An unmarked version below the previous minimum was disabled either by an operator, or by a minimum that
		// was raised without marks. EnableMarked succeeds and leaves that version disabled.
		var err error
		if key, err = s.custodian.EnableMarked(ctx, custodian.Ref(name, v.Number), minimumMark); err != nil {
			return key, s.explain(ctx, err, api.VerbManage, name)
		}
	}
	return key, nil
}

// disableBefore disables the versions below oldest in the cluster, so that no agent can use them. It sets minimumMark
// on them.
func (s *server) disableBefore(ctx context.Context, key api.Key, oldest uint32) (api.Key, error) {
	name := key.Name
	for _, v := range key.Versions {
		if v.Number >= oldest || v.State != api.VersionEnabled {
			continue
		}
		var err error
		if key, err = s.custodian.DisableMarked(ctx, custodian.Ref(name, v.Number), minimumMark); err != nil {
			return key, s.explain(ctx, err, api.VerbManage, name)
		}
	}
	return key, nil
}
