package vault

import (
	"context"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// minimumMark is the mark of the versions that min_decryption_version has disabled.
const minimumMark = labelDecryption

// setMinimum makes the states of a key's versions follow min_decryption_version. It warns of the
// versions from oldest on that stay disabled, since the client expects that they can be used.
func (s *server) setMinimum(ctx context.Context, q *request, key api.Key, oldest uint32) (api.Key, error) {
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
		q.warn("min_decryption_version enables only what it has disabled itself: the versions %v stay disabled until nodectl key enable %s@VERSION",
			disabled, q.key)
	}
	return key, nil
}

// enableFrom enables the versions from oldest on that have the mark. The cluster decides which have,
// because an operator may have disabled one since the key was read. The newest is first, so that
// the field is right if a step fails.
func (s *server) enableFrom(ctx context.Context, key api.Key, oldest uint32) (api.Key, error) {
	name, previous := key.Name, minDecryption(key)
	refuseLowering := func(why string) error {
		return invalid("min_decryption_version cannot be lowered from %d here, because an operator may have disabled those versions too (%s): "+
			"nodectl key enable %s enables one, and lowers it", previous, why, agent.Ref(name, oldest))
	}
	for _, v := range slices.Backward(key.Versions) {
		if v.Number < oldest || v.State != api.VersionDisabled || v.Number >= previous && v.Mark != minimumMark {
			continue
		}
		marker, ok := s.custodian.(agent.Marker)
		if !ok {
			return key, refuseLowering("the custodian has no marks")
		}
		var err error
		if key, err = marker.EnableMarked(ctx, agent.Ref(name, v.Number), minimumMark); err != nil {
			if apiErr, noMarks := marksUnsupported(err); noMarks && v.Mark != minimumMark {
				return key, refuseLowering(api.Plain(apiErr.Message))
			}
			return key, s.explain(ctx, err, api.VerbManage, name)
		}
	}
	return key, nil
}

// disableBefore disables the versions before oldest in the cluster, so that no agent can use them.
func (s *server) disableBefore(ctx context.Context, key api.Key, oldest uint32) (api.Key, error) {
	name := key.Name
	marker, useMarks := s.custodian.(agent.Marker)
	for _, v := range key.Versions {
		if v.Number >= oldest || v.State != api.VersionEnabled {
			continue
		}
		manager, err := s.manager()
		if err != nil {
			return key, err
		}
		if useMarks {
			key, err = marker.DisableMarked(ctx, agent.Ref(name, v.Number), minimumMark)
			_, noMarks := marksUnsupported(err)
			useMarks = !noMarks
		}
		if !useMarks {
			key, err = manager.DisableKey(ctx, agent.Ref(name, v.Number))
		}
		if err != nil {
			return key, s.explain(ctx, err, api.VerbManage, name)
		}
	}
	return key, nil
}

// marksUnsupported reports whether an error is one with which an older node or cluster refuses a mark.
// If it has another cause, the request without a mark is refused for that too.
func marksUnsupported(err error) (apiErr *api.Error, ok bool) {
	ok = errors.As(err, &apiErr) && (apiErr.Code == api.CodeNotFound || apiErr.Code == api.CodeWrongState)
	return apiErr, ok
}
