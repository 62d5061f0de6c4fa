package keys

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// PolicyTerms returns the function that writes into an Open which clients and copies a key is to have.
func (k *Keys) PolicyTerms(ctx context.Context, name string, edit fsm.KeyPolicyEdit) (func(context.Context, *fsm.View, *fsm.CeremonyRequest) error, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	if err := fsm.ValidateKeyName(name); err != nil {
		return nil, err
	}
	if err := k.node.AwaitCommandVersion(ctx, fsm.KeyPolicyChangeSince, "changes of a key's clients and copies"); err != nil {
		return nil, err
	}
	if err := k.awaitRuleRestored(ctx, name); err != nil {
		return nil, err
	}
	return func(_ context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		key, _, err := FindVersion(view, name)
		if err != nil {
			return err
		}
		after, err := edit.Apply(key.Policy)
		if err != nil {
			return err
		}
		o.KeyPolicy, o.Rule = &fsm.KeyPolicyChange{Key: key.ID, Name: name, Before: key.Policy, After: after}, view.Rule(name).Ref()
		return k.checkPolicyChange(view, key, after)
	}, nil
}

// checkPolicyChange refuses a policy with which the key could not be rotated, or a host could not read its log.
func (k *Keys) checkPolicyChange(view *fsm.View, key *fsm.Key, after fsm.KeyPolicy) error {
	next := *key
	next.Policy = after
	if copies := device.RequiredCopies(view, &next); copies > device.RequiredCopies(view, key) && len(device.MembersThatCanGenerate(view, key.Type, copies)) == 0 {
		return local.BadRequest("fewer than %d devices can hold a key of type %s, so key %s could not be rotated: add a node first",
			copies, key.Type, key.Name)
	}
	for _, m := range local.SortedMembers(view) {
		if view.Admits(key.Policy, m.Fingerprint) && !view.Admits(after, m.Fingerprint) {
			return k.HostLogKeys.checkNotNeeded(key.Name, fmt.Sprintf("the program of %s could not start again, unless the key names %v", m.Name, m.Fingerprint))
		}
	}
	return nil
}
