package keys

import (
	"context"

	"github.com/keycustodian/keycustodian/node/internal/limit"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// checkAndChargeLimits checks a use against the limits of its caller, and counts it. A use that needs approvals is not
// counted: its caller repeats it until they are there, and they state how many uses it gets.
func (k *Keys) checkAndChargeLimits(ctx context.Context, caller local.Caller, a *authorisedOp, use *Operation) error {
	if !limit.Applies(a.view, caller) {
		return nil
	}
	if a.rule != nil {
		return k.checkAllowedHours(ctx, caller, a, use)
	}
	return k.Limits.Admit(ctx, a.view, caller, limit.Use{
		Key: a.key, Version: a.version.N, Verb: use.Verb, Input: use.Input, Additional: use.Additional,
		Parameters: [2]string{use.Hash.String(), string(use.Scheme)},
	})
}

// checkAllowedHours is admit for a use that is not counted here.
func (k *Keys) checkAllowedHours(_ context.Context, caller local.Caller, a *authorisedOp, _ *Operation) error {
	return k.Limits.CheckHours(a.view, caller, a.key.Name)
}
