package keys

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// LookUpForOperation looks up a key for a caller that is about to use it with verb. ref is NAME, which
// selects the newest version, or NAME@VERSION. The caller must have permission either to use the key
// with verb or to list it. For Verify, the permission for MAC is also enough.
//
// If the selected version is enabled, it is the only element of versions. If it is not enabled, that
// is not an error, and versions also contains the key's other versions (see [versionsToDisplay]).
//
// The lookup normally uses this node's own state and needs no quorum. It consults the latest state
// only to confirm a refusal, or to confirm that the version is not enabled. In both cases, it fails if
// it cannot obtain that state.
func (k *Keys) LookUpForOperation(ctx context.Context, caller local.Caller, ref string, verb fsm.Verbs) (
	key *fsm.Key, versions []*fsm.Version, err error) {
	name, _, err := SplitVersion(ref)
	if err != nil {
		return nil, nil, err
	}

	var version *fsm.Version
	// DecideWithRecheck repeats the lookup with the latest state only after a refusal. notEnabledErr
	// serves as that refusal for a version that is not enabled, and is then ignored below.
	var notEnabledErr error
	err = k.node.DecideWithRecheck(ctx, k.node.View(), func(view *fsm.View) error {
		err := k.authoriseLookup(view, caller, verb, name)
		if err != nil {
			return err
		}
		key, version, err = FindVersion(view, ref)
		if err != nil {
			return err
		}
		if version.State == fsm.Enabled {
			versions = []*fsm.Version{version}
			return nil
		}
		versions, _ = versionsToDisplay(view, key, version.N)
		notEnabledErr = &fsm.Error{Code: fsm.WrongState, Message: ref + " is " + version.State.String()}
		return notEnabledErr
	})
	if err != nil && err != notEnabledErr {
		return nil, nil, err
	}

	// If the version is pending deletion, this records that the caller still wants it, unless the caller
	// requested the deletion.
	k.LastUses.LookedUp(caller, name, version)
	return key, versions, nil
}

// authoriseLookup returns nil if caller may look up the named key in order to use it with verb.
// Otherwise it returns the error that reports the missing permission for verb.
func (k *Keys) authoriseLookup(view *fsm.View, caller local.Caller, verb fsm.Verbs, name string) error {
	err := k.node.Authorise(view, caller, verb, name)
	if err == nil {
		return nil
	}
	if k.node.Authorise(view, caller, fsm.List, name) == nil {
		return nil
	}
	// An HMAC is verified by computing it, so the permission for MAC also serves for Verify.
	if verb == fsm.Verify && k.node.Authorise(view, caller, fsm.MAC, name) == nil {
		return nil
	}
	return err
}
