package recovery

import (
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// minDeletionWait is the shortest time that operators get to take a deletion back after a restore.
	minDeletionWait = 24 * time.Hour
	// maxVersionsPerNote is how many versions one note names.
	maxVersionsPerNote = 1000
	// deletionWaitSince is the first command version whose builds read fsm.RecoverStatement.Wait.
	deletionWaitSince = 7
)

// formatVersionsInState names the versions that have one of these states. It is empty if there are none.
func formatVersionsInState(view *fsm.View, is func(fsm.VersionState) bool) string {
	var names []string
	count := 0
	for v := range view.AllVersions(fsm.VersionRef{}) {
		if !is(v.State) {
			continue
		}
		count++
		if key, ok := view.KeyByID(v.Key); ok && count <= maxVersionsPerNote {
			names = append(names, fmt.Sprintf("%s@%d", key.Name, v.N))
		}
	}
	if count > maxVersionsPerNote {
		names = append(names, fmt.Sprintf("and %d more", count-maxVersionsPerNote))
	}
	return strings.Join(names, ", ")
}

func isPendingDeletion(state fsm.VersionState) bool { return state == fsm.Pending }

// restartDeletionWaits sets a statement's Wait if the state has something to erase that can still be stopped.
// It returns the notes that say so.
func restartDeletionWaits(view *fsm.View, statement *fsm.RecoverStatement) []string {
	pending := formatVersionsInState(view, isPendingDeletion)
	if pending != "" || view.Count(fsm.TableAborts) > 0 {
		cluster, _ := view.Cluster()
		statement.Wait = max(cluster.Policy.DeleteTime(), minDeletionWait).Milliseconds()
	}
	if pending == "" {
		return nil
	}
	return []string{fmt.Sprintf("these versions are pending deletion, and their waits begin again: "+
		"they are destroyed at %s or later, unless you take that back (nodectl key undelete): %s",
		formatUnixMilli(statement.Time+statement.Wait), pending)}
}

// restartWaitsIfSupported is restartDeletionWaits for a statement that every member applies from the host's log. An
// older build would refuse a statement with Wait, and its state would differ from then on.
func restartWaitsIfSupported(n *local.Node, view *fsm.View, statement *fsm.RecoverStatement) []string {
	var older []string
	for _, m := range local.SortedMembers(n.View()) { // the state from before the host was put back
		if m.ID != n.ID() && max(m.ReadsTo, n.MemberStatus(m.ID).MaxCommandVersion) < deletionWaitSince {
			older = append(older, m.Name)
		}
	}
	if len(older) == 0 {
		return restartDeletionWaits(view, statement)
	}
	pending := formatVersionsInState(view, isPendingDeletion)
	if pending == "" {
		return nil
	}
	return []string{fmt.Sprintf("waits cannot begin again while an older build may run at %s: upgrade and start these members, and make a new plan. "+
		"With this plan, these versions are destroyed when their former waits end, which may be at once: %s",
		strings.Join(older, ", "), pending)}
}

// destroyedVersionNotes name the versions that a state has as destroyed, and that devices may still hold.
// restoredSince says that another restore may have brought back what devices had erased.
func destroyedVersionNotes(view *fsm.View, restoredSince bool) []string {
	names := formatVersionsInState(view, func(state fsm.VersionState) bool {
		return state == fsm.Destroying || state == fsm.DestroyedExcept || restoredSince && !state.Live()
	})
	if names == "" {
		return nil
	}
	return []string{"these versions are destroyed in this state, and devices that still hold them erase them: " + names}
}

// checkDeletionWaitLeft refuses a plan of which more than half the wait has passed: the wait counts from the
// time at which the plan was made.
func checkDeletionWaitLeft(n *local.Node, statement *fsm.RecoverStatement) error {
	if statement.Wait == 0 || n.Now().UnixMilli() <= statement.Time+statement.Wait/2 {
		return nil
	}
	return fmt.Errorf("the plan was made %s, and leaves too little time to take back the deletions that are due at %s: make a new plan",
		formatUnixMilli(statement.Time), formatUnixMilli(statement.Time+statement.Wait))
}
