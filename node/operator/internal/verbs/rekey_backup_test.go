package verbs

import (
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// After the restore of an older backup, a version may be live that a later backup has as destroyed.
func TestABackupLacksItsDestroyedVersions(t *testing.T) {
	t.Parallel()
	key := &fsm.Key{ID: fsm.KeyID{1}, Name: "k"}
	live := api.Key{Name: key.Name, Versions: []api.KeyVersion{{Number: 1, State: fsm.Enabled.String(), CreatedAt: time.UnixMilli(5)}}}
	for state, want := range map[fsm.VersionState]bool{fsm.Enabled: true, fsm.Pending: true, fsm.Destroyed: false} {
		held := newBackupIndex()
		held.addKey(key)
		held.addVersion(&fsm.Version{Key: key.ID, N: 1, State: state, Created: 5})
		if held.hasLiveVersions(live) != want {
			t.Errorf("a backup with the version as %s has it: %t", state, !want)
		}
	}
}
