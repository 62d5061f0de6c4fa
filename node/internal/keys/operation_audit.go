package keys

import (
	"cmp"
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// AuditResult sends the record of a key operation to this node's audit sinks (the destinations for audit
// records), if it has any. It waits until every sink that is configured as required has accepted the
// record. It then returns result and opErr, the outcome of the operation, unchanged. A repeated refusal
// may be counted instead of being recorded.
//
// If the record cannot be written, AuditResult wipes result.Output and returns the audit error. It
// then withholds opErr too, because even a failed decryption reveals something to the caller.
//
// forwardedBy is the member that forwarded the operation, or nil. keyName is empty if no key is
// involved or known. number is the requested key version, which is recorded if result has none.
func (k *Keys) AuditResult(ctx context.Context, caller local.Caller, forwardedBy *fsm.Member, keyName string,
	number uint64, verb fsm.Verbs, result OperationResult, opErr error) (OperationResult, error) {
	results := []ItemResult{{result, opErr}}
	if err := k.auditOrWipeResults(ctx, caller, forwardedBy, keyName, number, verb, results); err != nil {
		return OperationResult{Version: result.Version, Node: result.Node}, err
	}
	return result, opErr
}

// auditOrWipeResults submits one audit record for each result, and waits once for the required sinks
// to accept them all. If that fails, it wipes the outputs of all results. The other parameters are as
// for [Keys.AuditResult].
func (k *Keys) auditOrWipeResults(ctx context.Context, caller local.Caller, forwardedBy *fsm.Member, keyName string,
	number uint64, verb fsm.Verbs, results []ItemResult) error {
	if !k.node.IsAuditing() {
		return nil
	}
	records := make([]local.AuditedOperation, len(results))
	for i, result := range results {
		records[i] = k.newAuditRecord(ctx, caller, forwardedBy, keyName, cmp.Or(result.Version, number), verb, result)
	}
	if err := k.node.RecordOperations(ctx, records...); err != nil {
		for _, result := range results {
			secret.Wipe(result.Output)
		}
		return err
	}
	return nil
}

// newAuditRecord returns the audit record of one operation. It contains neither input nor output.
func (k *Keys) newAuditRecord(ctx context.Context, caller local.Caller, forwardedBy *fsm.Member, keyName string,
	number uint64, verb fsm.Verbs, result ItemResult) local.AuditedOperation {
	record := local.AuditedOperation{Caller: caller, Key: keyName, Verb: verb, Reason: approvalOptionsFrom(ctx).Reason}
	switch {
	case keyName == noKeyName:
		// There is no name to validate or to add a version to.
	case fsm.ValidateKeyName(keyName) != nil:
		// The caller may have put a secret input into the wrong field, so do not record the text.
		record.Key = "(not a name)"
	case number != noVersion:
		record.Key = FormatVersionRef(keyName, uint32(number))
	}
	if forwardedBy != nil {
		record.ForwardedBy = forwardedBy.Name
	}
	if !k.wasHandledLocally(result.OperationResult) {
		record.ForwardedTo = local.MemberName(k.node.View(), result.Node)
	}
	if result.Err != nil {
		record.Outcome = k.OperationLog.errorCode(result.Err)
	}
	return record
}

// RecordRefusal records that a request for a key operation was refused before the name of its key was
// read, because the caller may not use keys at all.
//
// If the caller is unknown to the cluster, the refusal is only counted in the operation log, the periodic
// summary that goes to the node's logger. Unknown callers must not be able to fill an audit sink.
func (k *Keys) RecordRefusal(ctx context.Context, caller local.Caller, verb fsm.Verbs, refusalErr error) {
	k.OperationLog.Record(ctx, caller, nil /* forwardedBy */, noKeyName, noVersion, verb, refusalErr)
	isKnownCaller := caller.Kind != 0
	// AuditErr is not nil while a required sink is failing or missing. No audit record is attempted in that case.
	if isKnownCaller && k.node.AuditErr() == nil {
		// An audit error changes nothing, since the request is refused anyway.
		_, _ = k.AuditResult(
			ctx, caller, nil /* forwardedBy */, noKeyName, noVersion, verb, OperationResult{}, refusalErr)
	}
}
