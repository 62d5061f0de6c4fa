package keys

import (
	"cmp"
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Recorded gives the record of a use to this node's audit sinks, if it has any, and returns the use's
// result when each required sink has the record. Otherwise it withholds the result, even if that is an
// error: a failed decryption tells something too. via is the member that forwarded the use, or nil.
func (k *Keys) Recorded(ctx context.Context, caller local.Caller, via *fsm.Member, key string,
	number uint64, verb fsm.Verbs, used Used, err error) (Used, error) {
	if failure := k.record(ctx, caller, via, key, number, verb, []Result{{used, err}}); failure != nil {
		return Used{Version: used.Version, Node: used.Node}, failure
	}
	return used, err
}

// record makes one record for each result, and waits for the sinks once. If that fails, it wipes the outputs.
func (k *Keys) record(ctx context.Context, caller local.Caller, via *fsm.Member, key string,
	number uint64, verb fsm.Verbs, results []Result) error {
	if !k.node.IsAuditing() {
		return nil
	}
	records := make([]local.AuditedOperation, len(results))
	for i, r := range results {
		records[i] = k.recordOf(ctx, caller, via, key, cmp.Or(r.Version, number), verb, r)
	}
	if err := k.node.RecordOperations(ctx, records...); err != nil {
		for _, r := range results {
			secret.Wipe(r.Output)
		}
		return err
	}
	return nil
}

func (k *Keys) recordOf(ctx context.Context, caller local.Caller, via *fsm.Member, key string,
	number uint64, verb fsm.Verbs, result Result) local.AuditedOperation {
	record := local.AuditedOperation{Caller: caller, Key: key, Verb: verb, Reason: askingOf(ctx).Reason}
	switch {
	case key == "":
	case fsm.ValidateKeyName(key) != nil:
		record.Key = "(not a name)" // it may be an input in the wrong field
	case number != 0:
		record.Key = VersionRef(key, uint32(number))
	}
	if via != nil {
		record.ForwardedBy = via.Name
	}
	if !k.endedHere(result.Used) {
		record.ForwardedTo = local.MemberName(k.node.View(), result.Node)
	}
	if result.Err != nil {
		record.Outcome = k.Uses.codeOf(result.Err)
	}
	return record
}

// NoteRefusal records that a caller may not use keys at all. A caller without a kind is a stranger. Its
// refusal goes only to the log of uses, since strangers must not be able to fill a sink.
func (k *Keys) NoteRefusal(ctx context.Context, caller local.Caller, verb fsm.Verbs, refusal error) {
	k.Uses.Note(ctx, caller, nil, "", 0, verb, refusal)
	if caller.Kind != 0 && k.node.AuditErr() == nil {
		_, _ = k.Recorded(ctx, caller, nil, "", 0, verb, Used{}, refusal) // the caller is refused in any case
	}
}
