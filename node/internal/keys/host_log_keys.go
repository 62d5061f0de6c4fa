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

// hostLogVerbs are the uses by which a program can protect its log.
const hostLogVerbs = fsm.Encrypt | fsm.Decrypt | fsm.Derive | fsm.MAC

// HostLogKeys knows the keys that the program around this node needs for its log. Approvals and every
// change of a key need that log, so whatever stops such a key cannot be undone through the log.
type HostLogKeys struct {
	configured      []string    // by the program
	KeepStateCalled atomic.Bool // the program has called KeepState, so its log needs some key

	observed   sync.Map // names of keys that the log may need, if none are named
	exemptions sync.Map // *fsm.RecoverStatement by the name of its key
}

// recordHostLogKey remembers a key that the program has used, if its log may need it.
func (k *Keys) recordHostLogKey(caller local.Caller, use *Operation) {
	if caller.Kind != local.CallerSelf || use.Verb&hostLogVerbs == 0 || len(k.HostLogKeys.configured) > 0 || !k.HostLogKeys.KeepStateCalled.Load() && !k.isHostBeforeLogStart(caller) {
		return
	}
	if _, known := k.HostLogKeys.observed.Load(use.Key); !known {
		k.HostLogKeys.observed.Store(use.Key, true)
	}
}

// checkRuleAllowed refuses a rule for a key that the log needs.
func (l *HostLogKeys) checkRuleAllowed(name string) error {
	return l.checkNotNeeded(name, "approvals need that log, so with a rule the program could not start again")
}

// checkNotNeeded refuses a change of a key that the log needs. why says what the change would do.
func (l *HostLogKeys) checkNotNeeded(name, why string) error {
	if slices.Contains(l.configured, name) {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("the program around this node needs key %s for its log: %s", name, why)}
	}
	if _, used := l.observed.Load(name); used {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("the program around this node uses key %s, and may need it for its log: "+
			"%s. If the log needs other keys only, name those in node.Config.LogKeys", name, why)}
	}
	return nil
}

// checkNotActiveLogKey refuses to disable or delete the newest version of a key that the program has named. n 0
// is all versions. Apply does not check this, so it is decided by the newest state.
func (k *Keys) checkNotActiveLogKey(ctx context.Context, name string, n uint64) error {
	if !slices.Contains(k.HostLogKeys.configured, name) {
		return nil
	}
	view, err := k.latestViewForChange(ctx)
	if err != nil {
		return err
	}
	key, _, err := FindVersion(view, name)
	if err == nil && n != 0 {
		_, err = findVersionByNumber(view, key, n) // a rotation may make it before the change is applied
	}
	if err != nil || n != 0 && n != key.Newest {
		return err
	}
	return &fsm.Error{Code: fsm.WrongState,
		Message: fmt.Sprintf("the program around this node needs %s@%d for its log, and could neither write nor start without it: "+
			"rotate the key, let every member wrap its data keys again, and then disable or delete the older version", name, key.Newest)}
}

// AddExemption lets the program use the key of a statement whose signatures are checked.
func (l *HostLogKeys) AddExemption(statement *fsm.RecoverStatement) {
	l.exemptions.Store(statement.LogKey, statement)
}

// hasLogKeyExemption reports whether the program may do a use although the key has a rule, or is not enabled.
func (k *Keys) hasLogKeyExemption(view *fsm.View, caller local.Caller, key *fsm.Key, version *fsm.Version, verb fsm.Verbs) bool {
	if caller.Kind != local.CallerSelf || verb&hostLogVerbs == 0 || !version.State.Live() {
		return false
	}
	permit, _ := k.HostLogKeys.exemptions.Load(key.Name)
	statement, ok := permit.(*fsm.RecoverStatement)
	if !ok {
		return false
	}
	_, err := k.rules.CheckLogKeyStatement(view, statement)
	return err == nil
}

// wrongStateError adds the way out to the refusal of a use that the program needs before it has its log.
func (k *Keys) wrongStateError(caller local.Caller, refusal string) *fsm.Error {
	if k.isHostBeforeLogStart(caller) {
		refusal += ", and that cannot be dealt with before the program's log is attached: if the log needs this key, see Node.PlanLogKey"
	}
	return &fsm.Error{Code: fsm.WrongState, Message: refusal}
}
