package keys

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A key's policy specifies which clients may use the key, and how many devices must hold each new
// version. Changing it takes a ceremony, whose request shows the approvers the old and the new policy.

// PolicyTerms returns a function that completes the ceremony request for changing the policy of the
// named key. That function applies edit to the policy in the state that it is given, and records the
// old policy, the new policy and the key's approval rule in the request.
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
	// A restore may have dropped the key's approval rule from the state.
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

// checkPolicyChange rejects two harmful changes. One raises the number of copies beyond what the
// devices can hold, so that the key could no longer be rotated. The other takes a member's access to
// the key away, although this node's host program may need that key for its own log.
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
			// The outcome depends only on the key, so the first member that loses access decides.
			return k.HostLogKeys.checkNotNeeded(key.Name, fmt.Sprintf(
				"the program of %s could not start again, unless the key names %v", member.Name, member.Fingerprint))
		}
	}
	return nil
}
