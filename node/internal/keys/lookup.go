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
// If the selected version is enabled, it is the only element of versions. A version that is not enabled
// causes no error. Instead, versions then lists the key's other versions as well (see
// [VersionsToDisplay]).
//
// The lookup normally uses this node's own copy of the state, and needs no quorum. That copy may be
// stale. So if the lookup is refused, or finds that the version is not enabled, the node catches up with
// the cluster and repeats the lookup. If it cannot catch up, the lookup fails.
func (k *Keys) LookUpForOperation(ctx context.Context, caller local.Caller, ref string, verb fsm.Verbs) (
	key *fsm.Key, versions []*fsm.Version, err error) {
	name, _, err := SplitVersion(ref)
	if err != nil {
		return nil, nil, err
	}

	var version *fsm.Version
	// DecideWithRecheck calls the function with this node's state. If the function returns a refusal, it
	// is called again with the latest state. A version that is not enabled needs that recheck too, so the
	// function returns notEnabledErr to trigger it.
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
		versions, _ = VersionsToDisplay(view, key, version.N)
		notEnabledErr = &fsm.Error{Code: fsm.WrongState, Message: ref + " is " + version.State.String()}
		return notEnabledErr
	})
	// notEnabledErr serves only to trigger the recheck, and is not passed on to the caller.
	if err != nil && err != notEnabledErr {
		return nil, nil, err
	}

	// If the version is pending deletion, record the lookup, so that an operator can see that the version
	// is still needed. RecordLookup ignores a lookup by the caller that requested the deletion.
	k.LastUses.RecordLookup(caller, name, version)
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
