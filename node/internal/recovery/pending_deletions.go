package recovery

import (
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Before a deleted key version is destroyed, it is normally pending deletion for a waiting period,
// during which the operators can cancel the deletion.
//
// A recovery or restore may discard the log entry that cancelled a deletion. The version would then be
// pending again, possibly with its waiting period already over, and the devices would erase it right away.
// To prevent that, the recovery plan restarts the waiting periods. Its statement, the part that the operators
// sign, postpones pending deletions until at least Wait milliseconds after Time, when the plan was made. Its
// notes, which are unsigned messages for the operators, name the affected versions.

const (
	// minDeletionWait is the minimum length of a restarted waiting period, whatever the policy specifies.
	minDeletionWait = 24 * time.Hour

	// maxVersionsPerNote limits the number of key versions that one note lists by name.
	maxVersionsPerNote = 1000
)

// formatVersionsInState lists the key versions in view whose state satisfies matches, in the form
// "db@1, db@2, and 5 more". It returns "" if there are none.
func formatVersionsInState(view *fsm.View, matches func(fsm.VersionState) bool) string {
	var names []string
	count := 0
	for version := range view.AllVersions(fsm.VersionRef{}) { // the zero ref starts at the first version
		if !matches(version.State) {
			continue
		}
		count++
		if key, ok := view.KeyByID(version.Key); ok && count <= maxVersionsPerNote {
			names = append(names, fmt.Sprintf("%s@%d", key.Name, version.N))
		}
	}
	if count > maxVersionsPerNote {
		names = append(names, fmt.Sprintf("and %d more", count-maxVersionsPerNote))
	}
	return strings.Join(names, ", ")
}

func isPendingDeletion(state fsm.VersionState) bool { return state == fsm.Pending }

// restartDeletionWaits sets statement.Wait if view has versions that are pending deletion, and returns a
// note that lists them. It also sets Wait if view has aborted key creations. statement.Time must be set.
func restartDeletionWaits(view *fsm.View, statement *fsm.RecoverStatement) []string {
	pending := formatVersionsInState(view, isPendingDeletion)
	// A device generates a key before the key is committed. If that creation is aborted, a row in TableAborts
	// tells the device to delete the generated object. The discarded log entries may have turned the object
	// into a key after all. A statement with Wait also clears those rows, so that the object is not deleted.
	if pending != "" || view.Count(fsm.TableAborts) > 0 {
		cluster, _ := view.Cluster()
		statement.Wait = max(cluster.Policy.DeleteTime(), minDeletionWait).Milliseconds()
	}
	if pending == "" {
		return nil
	}
	return []string{fmt.Sprintf("these key versions are pending deletion, and their waiting periods will restart: "+
		"they will be destroyed at %s or later, unless you run nodectl key undelete: %s",
		formatUnixMilli(statement.Time+statement.Wait), pending)}
}

// destroyedVersionNotes returns a note that lists the versions which view shows as destroyed, but which
// devices may still hold and will erase. It returns nil if there are none.
//
// These are normally the versions whose erasure not every device has confirmed. hadLaterIncarnation
// indicates that the cluster has been recovered or restored since the time of view. That may have
// brought erased versions back into the devices, so all destroyed versions are then listed.
func destroyedVersionNotes(view *fsm.View, hadLaterIncarnation bool) []string {
	names := formatVersionsInState(view, func(state fsm.VersionState) bool {
		// Destroying awaits the devices' confirmations. In DestroyedExcept, an operator has waived some of them.
		erasureUnconfirmed := state == fsm.Destroying || state == fsm.DestroyedExcept
		isDestroyed := !state.Live()
		return erasureUnconfirmed || (hadLaterIncarnation && isDestroyed)
	})
	if names == "" {
		return nil
	}
	return []string{"these key versions are recorded as destroyed, and will be erased from any device that still " +
		"holds them: " + names}
}

// checkDeletionWaitLeft returns an error if more than half of the restarted waiting period in statement
// has elapsed. The period starts when the plan is made, not when it is carried out, so an old plan would
// leave the operators too little time to cancel the deletions.
func checkDeletionWaitLeft(n *local.Node, statement *fsm.RecoverStatement) error {
	if statement.Wait == 0 || n.Now().UnixMilli() <= statement.Time+statement.Wait/2 {
		return nil
	}
	return fmt.Errorf("the plan was created at %s, "+
		"and now leaves too little time to cancel the key deletions that are due at %s: create a new plan",
		formatUnixMilli(statement.Time), formatUnixMilli(statement.Time+statement.Wait))
}
