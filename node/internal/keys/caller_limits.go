package keys

import (
	"context"

	"github.com/keycustodian/keycustodian/node/internal/limit"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A client can have limits on how many key operations it performs in a period, and on the hours of the
// day in which it performs them. Package limit enforces them. [Keys.authoriseOrUsePublicKey] calls one
// of the two methods in this file as the last step of authorising an operation. It receives the method
// as an argument, which is why both have the same signature.

// checkAndChargeLimits returns an error if op would violate one of the caller's limits, and otherwise
// counts op against them. A request that consists of several operations is checked and counted as a
// whole, with its first operation.
//
// An operation that requires approvals is only checked against the allowed hours, and is not counted.
// Its caller repeats the request until it is approved, and the approval itself limits the number of
// operations.
func (k *Keys) checkAndChargeLimits(ctx context.Context, caller local.Caller, auth *authorisedOp, op *Operation) error {
	if !limit.AppliesTo(auth.view, caller) {
		return nil
	}
	if auth.rule != nil { // op requires approvals
		return k.checkAllowedHours(ctx, caller, auth, op)
	}
	return k.Limits.Admit(ctx, auth.view, caller, limit.Operation{
		Key:        auth.key,
		Version:    auth.version.N,
		Verb:       op.Verb,
		Input:      op.Input,
		Additional: op.Additional,
		Parameters: [2]string{op.Hash.String(), string(op.Scheme)},
	})
}

// checkAllowedHours returns an error if the caller may not use the key at the current time. It counts
// nothing, so it also suits a forwarded operation, which the forwarding node has already counted.
func (k *Keys) checkAllowedHours(_ context.Context, caller local.Caller, auth *authorisedOp, _ *Operation) error {
	return k.Limits.CheckHours(auth.view, caller, auth.key.Name)
}
