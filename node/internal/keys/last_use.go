package keys

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// notEnabledError refuses the use of a version because of its state.
type notEnabledError struct {
	refusal           *fsm.Error
	keyName           string
	version           *fsm.Version
	defaultedToNewest bool // the caller named no version, and so got the newest
}

func (e *notEnabledError) Error() string { return e.refusal.Error() }

// Unwrap returns the refusal, and for a pending deletion also the form with a hint that callers of the API get.
func (e *notEnabledError) Unwrap() []error {
	if e.version.State != fsm.Pending {
		return []error{e.refusal}
	}
	hint := fmt.Sprintf("if the key is still needed, an operator runs nodectl key undelete %s@%d before %s",
		e.keyName, e.version.N, local.FromLogTime(e.version.DeleteAfter).Format(time.RFC3339))
	if e.defaultedToNewest && e.version.N > 1 {
		hint += fmt.Sprintf("; or, if an older version is enabled, name it, as in %s@%d, or make a new one: nodectl key rotate %[1]s", e.keyName, e.version.N-1)
	}
	return []error{e.refusal, &api.Error{Code: api.CodeWrongState, Message: e.refusal.Message, Hint: hint}}
}

// recordLastUse notes a use that a caller has asked this node for, whichever device did it.
func (k *Keys) recordLastUse(caller local.Caller, use *Operation, version uint64, err error) {
	if err == nil {
		k.LastUses.Used(caller, use.Verb, use.Key, version)
	} else if refused, ok := errors.AsType[*notEnabledError](err); ok {
		k.LastUses.Refused(caller, use.Verb, use.Key, refused.version)
	}
}

// QueryLastUses asks the members who last used NAME or NAME@VERSION. A client that uses keys learns that only of those
// that it may delete.
func (k *Keys) QueryLastUses(ctx context.Context, view *fsm.View, caller local.Caller, role api.Who, ref string) (api.LastUses, error) {
	name, _, single := strings.Cut(ref, "@")
	verb := fsm.List
	if role == api.User {
		verb = fsm.Manage
	}
	if err := k.node.Authorise(view, caller, verb, name); err != nil {
		return api.LastUses{}, err
	}
	key, asked, err := FindVersion(view, ref)
	if err != nil {
		return api.LastUses{}, err
	}
	var numbers []uint64
	versions, _ := versionsToDisplay(view, key, asked.N)
	for _, v := range versions {
		if !single || v.N == asked.N {
			numbers = append(numbers, v.N)
		}
	}
	return k.LastUses.OfKey(ctx, view, key.Name, numbers), nil
}
