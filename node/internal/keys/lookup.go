package keys

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// LookUpForOperation looks up NAME or NAME@VERSION for a caller who may use it with the verb, or list it. Like a use, it asks
// for the newest state only to confirm a refusal, or that the version is not enabled. In the latter case it returns
// the other versions too.
func (k *Keys) LookUpForOperation(ctx context.Context, caller local.Caller, ref string, verb fsm.Verbs) (
	key *fsm.Key, versions []*fsm.Version, err error) {
	name, _, err := SplitVersion(ref)
	if err != nil {
		return nil, nil, err
	}
	var version *fsm.Version
	var notEnabled error
	err = k.node.DecideWithRecheck(ctx, k.node.View(), func(view *fsm.View) error {
		may := func(other fsm.Verbs) bool { return k.node.Authorise(view, caller, other, name) == nil }
		err := k.node.Authorise(view, caller, verb, name)
		if err != nil && !may(fsm.List) && (verb != fsm.Verify || !may(fsm.MAC)) { // an HMAC is verified by making it
			return err
		}
		if key, version, err = FindVersion(view, ref); err != nil || version.State == fsm.Enabled {
			versions = []*fsm.Version{version}
			return err
		}
		versions, _ = versionsToDisplay(view, key, version.N)
		notEnabled = &fsm.Error{Code: fsm.WrongState, Message: ref + " is " + version.State.String()}
		return notEnabled
	})
	if err != nil && err != notEnabled {
		return nil, nil, err
	}
	k.LastUses.LookedUp(caller, name, version)
	return key, versions, nil
}
