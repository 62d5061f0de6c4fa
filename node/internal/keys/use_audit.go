package keys

import (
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
	if !k.node.HasAuditSinks() {
		return used, err
	}
	if used.Version != 0 {
		number = used.Version
	}
	record := local.AuditedUse{Caller: caller, Key: key, Verb: verb, Reason: askingOf(ctx).Reason}
	switch {
	case key == "":
	case fsm.CheckKeyName(key) != nil:
		record.Key = "(not a name)" // it may be an input in the wrong field
	case number != 0:
		record.Key = VersionRef(key, uint32(number))
	}
	if via != nil {
		record.Via = via.Name
	}
	if !k.endedHere(used) {
		record.Device = local.MemberName(k.node.View(), used.Node)
	}
	if err != nil {
		record.Outcome = k.Uses.codeOf(err)
	}
	if failure := k.node.RecordUse(ctx, record); failure != nil {
		secret.Wipe(used.Output)
		return Used{Version: used.Version, Node: used.Node}, failure
	}
	return used, err
}

// NoteRefusal records that a caller may not use keys at all. A caller without a kind is a stranger. Its
// refusal goes only to the log of uses, since strangers must not be able to fill a sink.
func (k *Keys) NoteRefusal(ctx context.Context, caller local.Caller, verb fsm.Verbs, refusal error) {
	k.Uses.Note(ctx, caller, nil, "", 0, verb, refusal)
	if caller.Kind != 0 && k.node.AuditErr() == nil {
		_, _ = k.Recorded(ctx, caller, nil, "", 0, verb, Used{}, refusal) // the caller is refused in any case
	}
}
