package keys

import (
	"context"
	"errors"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Each node records who last used a key version, and who was last refused because the version was not
// enabled. From this, an operator can tell whether a version is still needed. Package lastuse stores
// the records, which are not replicated.

// A notEnabledError rejects an operation because the key version is not enabled. It carries the
// version, so that [Keys.recordLastUse] can record the refusal.
type notEnabledError struct {
	refusal           *fsm.Error // has the message, and the code [fsm.WrongState]
	keyName           string
	version           *fsm.Version
	defaultedToNewest bool // the caller did not specify a version
}

func (e *notEnabledError) Error() string { return e.refusal.Error() }

// Unwrap returns the underlying refusal, which has a cause if the version is pending deletion.
func (e *notEnabledError) Unwrap() error {
	switch {
	case e.version.State != fsm.Pending:
		return e.refusal
	case e.defaultedToNewest && e.version.N > 1:
		return cause.DefaultDeleted.Wrap(e.refusal, e.keyName, e.version.N)
	}
	return cause.VersionDeleted.Wrap(e.refusal, e.keyName, e.version.N)
}

// recordLastUse records the outcome of an operation that caller requested from this node, regardless
// of which device performed it. Of the failures, only a [notEnabledError] is recorded.
func (k *Keys) recordLastUse(caller local.Caller, op *Operation, version uint64, opErr error) {
	if opErr == nil {
		k.LastUses.RecordOperation(caller, op.Verb, op.Key, version)
	} else if notEnabledErr, ok := errors.AsType[*notEnabledError](opErr); ok {
		k.LastUses.RecordRefusal(caller, op.Verb, op.Key, notEnabledErr.version)
	}
}

// QueryLastUses queries all members for the last use and the last refusal of a key's versions. ref is
// NAME@VERSION for one version, or NAME for all (old destroyed ones are omitted if there are many).
//
// The result reveals who else uses the key. An ordinary client (the role [api.User]) therefore needs
// the permission to manage the key, which includes deleting it. Other roles need only be allowed to
// list the key.
func (k *Keys) QueryLastUses(ctx context.Context, view *fsm.View, caller local.Caller, role api.Who,
	ref string) (api.LastUses, error) {
	name, _, hasVersion := strings.Cut(ref, "@")
	permission := fsm.List
	if role == api.User {
		permission = fsm.Manage
	}
	if err := k.node.Authorise(view, caller, permission, name); err != nil {
		return api.LastUses{}, err
	}

	key, selected, err := FindVersion(view, ref)
	if err != nil {
		return api.LastUses{}, err
	}
	var numbers []uint64
	versions, _ := VersionsToDisplay(view, key, selected.N)
	for _, version := range versions {
		if !hasVersion || version.N == selected.N {
			numbers = append(numbers, version.N)
		}
	}
	return k.LastUses.QueryKey(ctx, view, key.Name, numbers), nil // QueryKey queries the members
}
