package keys

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A key policy ([fsm.KeyPolicy], not the policy of the cluster) specifies which callers may use one
// key, and how many devices must hold each new version. Changing it takes a ceremony, whose request
// shows the approvers the old and the new key policy.

// PolicyTerms prepares a ceremony that changes the policy of the named key. It returns a function that
// fills in the terms, the part of the ceremony request that describes the change. The caller passes that
// function to the code that opens the ceremony.
//
// The function applies edit to the key's policy in view. It records the old policy, the new policy and
// the key's approval rule in request, and checks the change with [Keys.checkPolicyChange].
func (k *Keys) PolicyTerms(
	ctx context.Context, name string, edit fsm.KeyPolicyEdit,
) (func(context.Context, *fsm.View, *fsm.CeremonyRequest) error, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	if err := fsm.ValidateKeyName(name); err != nil {
		return nil, err
	}
	// The request names the key's approval rule. If a restore has dropped that rule from the state, wait
	// until it is back.
	if err := k.awaitRuleRestored(ctx, name); err != nil {
		return nil, err
	}

	return func(ctx context.Context, view *fsm.View, request *fsm.CeremonyRequest) error {
		key, _, err := FindVersion(view, name)
		if err != nil {
			return err
		}
		newPolicy, err := edit.Apply(key.Policy)
		if err != nil {
			return err
		}
		if err := k.requireOptionsSupported(ctx, newPolicy.KeyOptions); err != nil {
			return err
		}
		request.KeyPolicy = &fsm.KeyPolicyChange{Key: key.ID, Name: name, Before: key.Policy, After: newPolicy}
		request.Rule = view.Rule(name).Ref()
		return k.checkPolicyChange(view, key, newPolicy)
	}, nil
}

// checkPolicyChange rejects two harmful changes of a key's policy:
//
//   - Requiring more copies than there are eligible devices. The key could no longer be rotated.
//   - Excluding a member from a key with which this node's host program may encrypt its own Raft log
//     (see [HostLogKeys]). The members' host programs share that log, so the excluded member's program
//     could no longer read it, and could not start.
func (k *Keys) checkPolicyChange(view *fsm.View, key *fsm.Key, newPolicy fsm.KeyPolicy) error {
	updated := *key
	updated.Policy = newPolicy
	copies := device.RequiredCopies(view, &updated)
	raisesCopies := copies > device.RequiredCopies(view, key)
	if raisesCopies && len(device.MembersThatCanGenerate(view, key.Type, copies)) == 0 {
		return local.BadRequest(
			"fewer than %d devices can hold a key of type %s, so key %s could not be rotated: add a node first",
			copies, key.Type, key.Name)
	}

	for _, member := range local.SortedMembers(view) {
		if view.Admits(key.Policy, member.Fingerprint) && !view.Admits(newPolicy, member.Fingerprint) {
			// The new policy excludes this member. checkNotNeeded fails if the host program may need the
			// key for its log. The member appears only in the error message and does not affect the
			// outcome, so it is enough to check the first excluded member.
			return k.HostLogKeys.checkNotNeeded(key.Name, fmt.Sprintf(
				"the host program on %s could not restart after this change; include %v in the key's clients",
				member.Name, member.Fingerprint))
		}
	}
	return nil
}
