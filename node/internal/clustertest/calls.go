package clustertest

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// These functions call a node's components, for tests that need parameters or results that the API does not have.

// ErrOf returns the error of a call, and discards its result.
func ErrOf[T any](_ T, err error) error { return err }

// Self returns the caller that represents the program in which n runs.
func Self(n *node.Node) local.Caller { return LocalOf(n).SelfCaller() }

// CallerOf returns the owner of a fingerprint. If n does not know it, CallerOf checks the cluster's latest state.
func CallerOf(n *node.Node, f dkek.Fingerprint) (caller local.Caller, err error) {
	err = LocalOf(n).DecideWithRecheck(LocalOf(n).Context(), n.View(), func(view *fsm.View) (err error) {
		caller, err = local.LookupCaller(view, f)
		return err
	})
	return caller, err
}

// Use performs a key operation as the program in which n runs. The result names the node whose device performed it.
func Use(ctx context.Context, n *node.Node, op keys.Operation) (keys.OperationResult, error) {
	return UseAs(ctx, n, Self(n), op)
}

// UseAs is like [Use], for any caller.
func UseAs(ctx context.Context, n *node.Node, caller local.Caller, op keys.Operation) (keys.OperationResult, error) {
	batch := keys.Batch{Operation: op, Items: []api.Item{{Input: op.Input, Additional: op.Additional}}}
	results, err := KeysOf(n).PerformBatch(ctx, caller, batch, nil /* trace */)
	if err != nil {
		return keys.OperationResult{}, err
	}
	return results[0].OperationResult, results[0].Err
}

// DeleteAfter schedules the destruction of a key after a waiting period, which may be shorter than a second.
func DeleteAfter(ctx context.Context, n *node.Node, ref string, after time.Duration) error {
	return KeysOf(n).ScheduleDeletion(ctx, Self(n), fsm.RequestID{}, ref, after)
}

// OpenKeyRule opens the ceremony that sets a key's approval rule. No approvers stand for all operators.
func OpenKeyRule(
	ctx context.Context, n *node.Node, name string, approvals int, approvers []string, options ceremony.Options,
) (*ceremony.Info, error) {
	fill, err := KeysOf(n).RuleTerms(ctx, keys.RuleRequest{Key: name, Approvals: approvals, Approvers: approvers})
	if err != nil {
		return nil, err
	}
	return CeremoniesOf(n).Open(ctx, fsm.CeremonyKeyRule, options, fill)
}

// OpenKeyPolicy opens the ceremony that applies edit to a key's policy.
func OpenKeyPolicy(
	ctx context.Context, n *node.Node, name string, edit fsm.KeyPolicyEdit, options ceremony.Options,
) (*ceremony.Info, error) {
	fill, err := KeysOf(n).PolicyTerms(ctx, name, edit)
	if err != nil {
		return nil, err
	}
	return CeremoniesOf(n).Open(ctx, fsm.CeremonyKeyPolicy, options, fill)
}

// OpenKeyExport opens the ceremony that exports a key version to the program in which n runs.
func OpenKeyExport(ctx context.Context, n *node.Node, ref string, options ceremony.Options) (*ceremony.Info, error) {
	fill, err := KeysOf(n).ExportTerms(ctx, Self(n), ref)
	if err != nil {
		return nil, err
	}
	return CeremoniesOf(n).Open(ctx, fsm.CeremonyKeyExport, options, fill)
}
