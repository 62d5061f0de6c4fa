package escrows

import "github.com/keycustodian/keycustodian/fsm"

// MaxListedForTest is the number of entries that the stored list retains.
const MaxListedForTest = maxListed

// UpdateListForTest merges entries into the stored list, and returns the result.
func UpdateListForTest(t *Tracker, view *fsm.View, entries []Entry) []Entry {
	t.updateList(view, List{Entries: entries})
	return t.list.Value().Entries
}
