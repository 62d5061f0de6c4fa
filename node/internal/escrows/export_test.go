package escrows

import "github.com/keycustodian/keycustodian/fsm"

const MaxListed = maxListed

// UpdateList merges entries into the stored list, and returns the result.
func (e *Tracker) UpdateList(view *fsm.View, entries []Entry) []Entry {
	e.updateList(view, List{Entries: entries})
	return e.list.Value().Entries
}
