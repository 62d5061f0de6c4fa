package keys

import (
	"cmp"
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// AuditResult gives the record of a use to this node's audit sinks, if it has any, and returns the use's
// result when each required sink has the record. Otherwise it withholds the result, even if that is an
// error: a failed decryption tells something too. via is the member that forwarded the use, or nil.
func (k *Keys) AuditResult(ctx context.Context, caller local.Caller, via *fsm.Member, key string,
	number uint64, verb fsm.Verbs, used OperationResult, err error) (OperationResult, error) {
	if failure := k.auditOrWipeResults(ctx, caller, via, key, number, verb, []ItemResult{{used, err}}); failure != nil {
		return OperationResult{Version: used.Version, Node: used.Node}, failure
	}
	return used, err
}

// auditOrWipeResults makes one record for each result, and waits for the sinks once. If that fails, it wipes the outputs.
func (k *Keys) auditOrWipeResults(ctx context.Context, caller local.Caller, via *fsm.Member, key string,
	number uint64, verb fsm.Verbs, results []ItemResult) error {
	if !k.node.IsAuditing() {
		return nil
	}
	records := make([]local.AuditedOperation, len(results))
	for i, r := range results {
		records[i] = k.newAuditRecord(ctx, caller, via, key, cmp.Or(r.Version, number), verb, r)
	}
	if err := k.node.RecordOperations(ctx, records...); err != nil {
		for _, r := range results {
			secret.Wipe(r.Output)
		}
		return err
	}
	return nil
}

func (k *Keys) newAuditRecord(ctx context.Context, caller local.Caller, via *fsm.Member, key string,
	number uint64, verb fsm.Verbs, result ItemResult) local.AuditedOperation {
	record := local.AuditedOperation{Caller: caller, Key: key, Verb: verb, Reason: approvalOptionsFrom(ctx).Reason}
	switch {
	case key == "":
	case fsm.ValidateKeyName(key) != nil:
		record.Key = "(not a name)" // it may be an input in the wrong field
	case number != 0:
		record.Key = FormatVersionRef(key, uint32(number))
	}
	if via != nil {
		record.ForwardedBy = via.Name
	}
	if !k.wasHandledLocally(result.OperationResult) {
		record.ForwardedTo = local.MemberName(k.node.View(), result.Node)
	}
	if result.Err != nil {
		record.Outcome = k.OperationLog.errorCode(result.Err)
	}
	return record
}

// RecordRefusal records that a caller may not use keys at all. A caller without a kind is a stranger. Its
// refusal goes only to the log of uses, since strangers must not be able to fill a sink.
func (k *Keys) RecordRefusal(ctx context.Context, caller local.Caller, verb fsm.Verbs, refusal error) {
	k.OperationLog.Record(ctx, caller, nil, "", 0, verb, refusal)
	if caller.Kind != 0 && k.node.AuditErr() == nil {
		_, _ = k.AuditResult(ctx, caller, nil, "", 0, verb, OperationResult{}, refusal) // the caller is refused in any case
	}
}
