package simulation_test

import (
	"github.com/keycustodian/keycustodian/node/api"
)

func (w *world) anyMark() string { return pick(w, []string{"x", "x", "x", "y"}) }

func (w *world) disableMarked() {
	c, v, mark := w.user(), pick(w, w.inState(api.VersionEnabled, api.VersionDisabled)), w.anyMark()
	w.say("%v disables %v with the mark %s", c, v, mark)
	need(w.ask(c, api.KeyDisableMarked, api.KeyMarkRequest{Key: v.String(), Mark: mark}, nil) == nil)
	if v.state == api.VersionDisabled && v.mark != mark {
		mark = ""
	}
	v.state, v.mark = api.VersionDisabled, mark
}

func (w *world) enableMarked() {
	c, v, mark := w.user(), pick(w, w.inState(api.VersionDisabled)), w.anyMark()
	w.say("%v enables %v if it has the mark %s", c, v, mark)
	request := api.KeyMarkRequest{Key: v.String(), Mark: mark}
	if v.mark != mark {
		w.ask(c, api.KeyEnableMarked, request, nil)
		return
	}
	w.askApproved(c, v, api.KeyEnableMarked, request, nil)
	v.state, v.mark = api.VersionEnabled, ""
}

// clearMarks follows a restore.
func (m model) clearMarks() {
	for _, v := range m.versions {
		v.mark = ""
	}
}
