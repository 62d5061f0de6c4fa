package keys

import (
	"context"

	"github.com/keycustodian/keycustodian/node/internal/limit"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// admit checks a use against the limits of its caller, and counts it. A use that needs approvals is not
// counted: its caller repeats it until they are there, and they state how many uses it gets.
func (k *Keys) admit(ctx context.Context, caller local.Caller, a *allowed, use *Use) error {
	if !limit.Applies(a.view, caller) {
		return nil
	}
	if a.rule != nil {
		return k.checkHours(ctx, caller, a, use)
	}
	return k.Limits.Admit(ctx, a.view, caller, limit.Use{
		Key: a.key, Version: a.version.N, Verb: use.Verb, Input: use.Input, Additional: use.Additional,
		Parameters: [2]string{use.Hash.String(), string(use.Scheme)},
	})
}

// checkHours is admit for a use that is not counted here.
func (k *Keys) checkHours(_ context.Context, caller local.Caller, a *allowed, _ *Use) error {
	return k.Limits.CheckHours(a.view, caller, a.key.Name)
}
