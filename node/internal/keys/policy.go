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

// PolicyTerms returns a function that fills in the terms of a ceremony request for changing the policy
// of the named key. That function applies edit to the key's policy in view, records the old policy,
// the new policy and the key's approval rule in request, and calls [Keys.checkPolicyChange].
func (k *Keys) PolicyTerms(
	ctx context.Context, name string, edit fsm.KeyPolicyEdit,
) (func(context.Context, *fsm.View, *fsm.CeremonyRequest) error, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	if err := fsm.ValidateKeyName(name); err != nil {
		return nil, err
	}
	err := k.node.AwaitCommandVersion(ctx, fsm.KeyPolicyChangeSince, "changes of a key's clients and copies")
	if err != nil {
		return nil, err
	}
	// The request names the key's approval rule, which a restore may have dropped from the state.
	if err := k.awaitRuleRestored(ctx, name); err != nil {
		return nil, err
	}

	return func(_ context.Context, view *fsm.View, request *fsm.CeremonyRequest) error {
		key, _, err := FindVersion(view, name)
		if err != nil {
			return err
		}
		newPolicy, err := edit.Apply(key.Policy)
		if err != nil {
			return err
		}
		request.KeyPolicy = &fsm.KeyPolicyChange{Key: key.ID, Name: name, Before: key.Policy, After: newPolicy}
		request.Rule = view.Rule(name).Ref()
		return k.checkPolicyChange(view, key, newPolicy)
	}, nil
}

// checkPolicyChange rejects two harmful changes of a key's policy:
//
//   - Raising the number of copies above that of the eligible devices. The key could no longer be rotated.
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
			// checkNotNeeded fails if the host program may need the key for its log. Its second argument
			// is only text for the error, so the other members would give the same outcome.
			return k.HostLogKeys.checkNotNeeded(key.Name, fmt.Sprintf(
				"the program of %s could not start again, unless the key names %v", member.Name, member.Fingerprint))
		}
	}
	return nil
}
