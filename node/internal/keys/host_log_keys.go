package keys

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// hostLogVerbs are the operations with which a host program can protect its log.
const hostLogVerbs = fsm.Encrypt | fsm.Decrypt | fsm.Derive | fsm.MAC

// HostLogKeys tracks the keys that the host program needs to read and write its own Raft log.
//
// An embedded node replicates its state through the log of its host program, and the host may in turn
// encrypt that log with one of the cluster's keys. Disabling or deleting such a key, or giving it an
// approval rule, would lock the host out: undoing the change, or approving an operation, needs the log.
//
// The node therefore refuses some changes to these log keys. It refuses more for a configured key than
// for an observed one:
//
//   - The host can name its log keys in its configuration. Such a key cannot get an approval rule, and
//     its newest version cannot be disabled or deleted. Nor can its list of allowed clients be changed
//     to exclude a member, whose host shares the log and needs the key too.
//   - If the host has configured none, the node observes which keys the host may be using for its log.
//     That is only a guess, so it refuses just the rule and the exclusion of a member.
//
// If the host is locked out all the same, a signed exemption lets it use the key; see
// [HostLogKeys.AddExemption].
type HostLogKeys struct {
	// configured has the key names from node.Config.LogKeys.
	configured []string
	// KeepStateCalled is set once the host has called node.Node.KeepState while the node is a member
	// that runs on the host's log. That call saves the state for use before the log has started, which
	// suggests that the log needs a key.
	KeepStateCalled atomic.Bool

	// observed is the set of the names of keys that the host has used and may need for its log. It is
	// empty if any keys are configured.
	observed sync.Map
	// exemptions maps the name of a key to the *fsm.RecoverStatement that exempts it.
	exemptions sync.Map
}

// isHostLogOperation reports whether caller is the host program, and verb is one of [hostLogVerbs].
func isHostLogOperation(caller local.Caller, verb fsm.Verbs) bool {
	return caller.Kind == local.CallerSelf && verb&hostLogVerbs != 0
}

// recordHostLogKey adds the key of op to the observed keys if op may be protecting the host's log.
func (k *Keys) recordHostLogKey(caller local.Caller, op *Operation) {
	if !isHostLogOperation(caller, op.Verb) || len(k.HostLogKeys.configured) > 0 {
		return
	}
	// The host may also use keys for other purposes. There are two signs that its log needs one: the
	// host has prepared for that by calling KeepState, or it is using a key before its log has started.
	logMayNeedKeys := k.HostLogKeys.KeepStateCalled.Load() || k.isHostBeforeLogStart(caller)
	if !logMayNeedKeys {
		return
	}
	// This runs for every such operation, and Load is cheaper than Store.
	if _, ok := k.HostLogKeys.observed.Load(op.Key); !ok {
		k.HostLogKeys.observed.Store(op.Key, true)
	}
}

// checkRuleAllowed returns an error if the named key must not get an approval rule, because the host
// may need it for its log.
func (l *HostLogKeys) checkRuleAllowed(name string) error {
	return l.checkNotNeeded(name, "approvals need that log, so a rule would prevent the program from starting")
}

// checkNotNeeded returns an error if the named key is a configured or an observed log key. The message
// includes consequence, which describes the harm that the rejected change would do.
func (l *HostLogKeys) checkNotNeeded(name, consequence string) error {
	if slices.Contains(l.configured, name) {
		return &fsm.Error{
			Code:    fsm.WrongState,
			Message: fmt.Sprintf("the host program needs key %s for its Raft log: %s", name, consequence),
		}
	}
	if _, ok := l.observed.Load(name); ok {
		return &fsm.Error{
			Code: fsm.WrongState,
			Message: fmt.Sprintf("the host program uses key %s, and may need it for its Raft log: "+
				"%s. If the log needs only other keys, list those in node.Config.LogKeys", name, consequence),
		}
	}
	return nil
}

// checkNotActiveLogKey is called before a key version is disabled or deleted. It returns an error if
// that is the newest version of a configured log key. A number of 0 stands for all versions.
//
// The state machine does not repeat this check when it applies the change. The check therefore uses
// the latest state, since a node that lags behind might not know the newest version.
func (k *Keys) checkNotActiveLogKey(ctx context.Context, name string, number uint64) error {
	if !slices.Contains(k.HostLogKeys.configured, name) {
		return nil
	}
	view, err := k.latestViewForChange(ctx)
	if err != nil {
		return err
	}
	key, _, err := FindVersion(view, name)
	if err != nil {
		return err
	}
	if number != 0 {
		// Reject a version that does not exist yet. A rotation could create it, as the newest version,
		// before the change is applied.
		if _, err := findVersionByNumber(view, key, number); err != nil {
			return err
		}
		if number != key.Newest {
			return nil
		}
	}
	return &fsm.Error{
		Code: fsm.WrongState,
		Message: fmt.Sprintf("the host program needs %s@%d for its Raft log, "+
			"and could neither write nor start without it: "+
			"rotate the key first. Wait for every member to rewrap its data keys. "+
			"Then disable or delete the older version",
			name, key.Newest),
	}
}

// AddExemption lets the host use a key for its log without approvals, and even if the key is disabled
// or pending deletion. The exemption is held only in memory.
//
// statement has the type of a recovery plan, but recovers nothing: its LogKey field names the key to
// exempt. The caller must have verified the statement's signatures.
func (l *HostLogKeys) AddExemption(statement *fsm.RecoverStatement) {
	l.exemptions.Store(statement.LogKey, statement)
}

// hasLogKeyExemption reports whether caller is the host, and a valid exemption lets it use the key
// version with verb. An exemption lapses when its statement expires, or when the key's rule or the
// operators change. It does not apply to a destroyed version.
func (k *Keys) hasLogKeyExemption(view *fsm.View, caller local.Caller, key *fsm.Key, version *fsm.Version,
	verb fsm.Verbs) bool {
	if !isHostLogOperation(caller, verb) || !version.State.Live() {
		return false
	}
	exemption, _ := k.HostLogKeys.exemptions.Load(key.Name)
	statement, ok := exemption.(*fsm.RecoverStatement)
	if !ok {
		return false
	}
	_, err := k.rules.CheckLogKeyStatement(view, statement)
	return err == nil
}

// wrongStateError returns an [fsm.WrongState] error with the given message. If caller is the host and
// its log has not started, the host may be locked out, so the error also points to the exemption.
func (k *Keys) wrongStateError(caller local.Caller, message string) *fsm.Error {
	if k.isHostBeforeLogStart(caller) {
		message += ", which cannot be resolved until the host program's Raft log is attached: " +
			"if the log needs this key, see Node.PlanLogKey"
	}
	return &fsm.Error{Code: fsm.WrongState, Message: message}
}
