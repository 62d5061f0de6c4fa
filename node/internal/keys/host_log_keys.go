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

// logVerbs are the uses by which a program can protect its log.
const logVerbs = fsm.Encrypt | fsm.Decrypt | fsm.Derive | fsm.MAC

// LogKeys knows the keys that the program around this node needs for its log. Approvals and every
// change of a key need that log, so whatever stops such a key cannot be undone through the log.
type LogKeys struct {
	named []string    // by the program
	Kept  atomic.Bool // the program has called KeepState, so its log needs some key

	used    sync.Map // names of keys that the log may need, if none are named
	permits sync.Map // *fsm.RecoverStatement by the name of its key
}

// noteLogUse remembers a key that the program has used, if its log may need it.
func (k *Keys) noteLogUse(caller local.Caller, use *Use) {
	if caller.Kind != local.CallerSelf || use.Verb&logVerbs == 0 || len(k.Log.named) > 0 || !k.Log.Kept.Load() && !k.isEarly(caller) {
		return
	}
	if _, known := k.Log.used.Load(use.Key); !known {
		k.Log.used.Store(use.Key, true)
	}
}

// mayGetRule refuses a rule for a key that the log needs.
func (l *LogKeys) mayGetRule(name string) error {
	return l.refuseIfNeeded(name, "approvals need that log, so with a rule the program could not start again")
}

// refuseIfNeeded refuses a change of a key that the log needs. why says what the change would do.
func (l *LogKeys) refuseIfNeeded(name, why string) error {
	if slices.Contains(l.named, name) {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("the program around this node needs key %s for its log: %s", name, why)}
	}
	if _, used := l.used.Load(name); used {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("the program around this node uses key %s, and may need it for its log: "+
			"%s. If the log needs other keys only, name those in node.Config.LogKeys", name, why)}
	}
	return nil
}

// mayStop refuses to disable or delete the newest version of a key that the program has named. n 0
// is all versions. Apply does not check this, so it is decided by the newest state.
func (k *Keys) mayStop(ctx context.Context, name string, n uint64) error {
	if !slices.Contains(k.Log.named, name) {
		return nil
	}
	view, err := k.viewForChange(ctx)
	if err != nil {
		return err
	}
	key, _, err := FindVersion(view, name)
	if err == nil && n != 0 {
		_, err = versionOf(view, key, n) // a rotation may make it before the change is applied
	}
	if err != nil || n != 0 && n != key.Newest {
		return err
	}
	return &fsm.Error{Code: fsm.WrongState,
		Message: fmt.Sprintf("the program around this node needs %s@%d for its log, and could neither write nor start without it: "+
			"rotate the key, let every member wrap its data keys again, and then disable or delete the older version", name, key.Newest)}
}

// Permit lets the program use the key of a statement whose signatures are checked.
func (l *LogKeys) Permit(statement *fsm.RecoverStatement) {
	l.permits.Store(statement.LogKey, statement)
}

// isPermitted reports whether the program may do a use although the key has a rule, or is not enabled.
func (k *Keys) isPermitted(view *fsm.View, caller local.Caller, key *fsm.Key, version *fsm.Version, verb fsm.Verbs) bool {
	if caller.Kind != local.CallerSelf || verb&logVerbs == 0 || !version.State.Live() {
		return false
	}
	permit, _ := k.Log.permits.Load(key.Name)
	statement, ok := permit.(*fsm.RecoverStatement)
	if !ok {
		return false
	}
	_, err := k.rules.Permits(view, statement)
	return err == nil
}

// explainEarly adds the way out to the refusal of a use that the program needs before it has its log.
func (k *Keys) explainEarly(caller local.Caller, refusal string) *fsm.Error {
	if k.isEarly(caller) {
		refusal += ", and that cannot be dealt with before the program's log is attached: if the log needs this key, see Node.PlanLogKey"
	}
	return &fsm.Error{Code: fsm.WrongState, Message: refusal}
}
