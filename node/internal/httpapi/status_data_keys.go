package httpapi

import (
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// rewrapGracePeriod is how long after a rotation the host program's data keys may remain under an old version
// without a warning.
const rewrapGracePeriod = 5 * time.Minute

// dataKeyWarnings warns of the host program's data keys that are not wrapped under an enabled, newest key version.
func (s *Server) dataKeyWarnings(w *warnings, view *fsm.View) {
	dataKeys, key, ok := s.node.HostDataKeys(view)
	if !ok {
		return
	}
	// While the log is replayed, and between a rollback and the restore, the data keys are older than view.
	if membership, err := s.node.Membership(); err != nil || membership.State.LagsBehind(view) {
		return
	}
	counts := dataKeys.CountByVersion()
	var old, disabled, pending, destroyed examples
	isRewrapOverdue := false
	for v := range view.Versions(key.ID) {
		if v.N == key.Newest {
			isRewrapOverdue = s.node.CurrentLogTime(view)-v.Created > rewrapGracePeriod.Milliseconds()
		}
		count := counts[v.N]
		name := func() string { return fmt.Sprintf("%s@%d (%s)", key.Name, v.N, words.Count(count, "data key")) }
		switch {
		case count == 0:
		case !v.State.Live():
			destroyed.add(name)
		case v.State == fsm.Pending:
			pending.add(name)
		case v.State == fsm.Disabled:
			disabled.add(name)
		case v.N != key.Newest:
			old.add(name)
		}
	}

	w.addIf(api.TopicDeletedInUse, pending.count > 0,
		"the deletion of key versions waits, because they wrap data keys of the host program: %s. "+
			"Meanwhile, the values under those data keys may be unreadable. %s",
		pending, hints.For(cause.WrapperDeleted, key.Name))
	w.addIf(api.TopicDeletedInUse, destroyed.count > 0,
		"destroyed key versions wrap data keys of the host program: %s. Any values under those data keys are lost, "+
			"and loading a backup of the program requires an option: see docs/integration/embedding.md", destroyed)
	w.addIf(api.TopicRotation, disabled.count > 0, "disabled key versions wrap data keys of the host program: %s. %s",
		disabled, hints.For(cause.WrapperDisabled, key.Name))
	advice := "The leader retries while the newest version is enabled, and logs the cause of each failure"
	if view.Rule(key.Name).RequiresApproval() {
		advice = "The key requires approvals, so the program must call Rewrap itself"
	}
	w.addIf(api.TopicRotation, old.count > 0 && isRewrapOverdue,
		"data keys of the host program have not been rewrapped since the last rotation: %s. %s", old, advice)
}
