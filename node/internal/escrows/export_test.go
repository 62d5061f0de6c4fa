package escrows

import "github.com/keycustodian/keycustodian/fsm"

const MaxListed = maxListed

// UpdateList merges entries into the stored list, and returns the result.
func (t *Tracker) UpdateList(view *fsm.View, entries []Entry) []Entry {
	t.updateList(view, List{Entries: entries})
	return t.list.Value().Entries
}
