package simulation_test

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// A theft gives the thief the DKEK of a device for ever. The thief also has every backup that was or could have been
// made, and so every version that this DKEK has ever wrapped.
type theft struct {
	number      int
	memberID    string
	serial, kcv string
	reported    bool // the present cluster was told, and has not announced that it forgets it
}

func (t *theft) String() string { return fmt.Sprintf("stolen device %d", t.number) }

func (w *world) reportedThefts() []*theft {
	return those(w.thefts, func(t *theft) bool { return t.reported })
}

// noteWrappings notes which DKEKs open the versions of the model in a backup of this state.
func (w *world) noteWrappings(state *fsm.View) {
	for r, kcvs := range wrappings(state) {
		for _, kcv := range kcvs {
			if v := w.versions[r]; v != nil && !slices.Contains(v.wrappedBy, kcv) {
				v.wrappedBy = append(v.wrappedBy, kcv)
			}
		}
	}
}

// steal gives the thief the device of a running member. The caller takes it from the member.
func (w *world) steal(m *member) {
	if device, err := m.Node.Device(w.ctx()); err == nil && device.KCV != (dkek.KCV{}) {
		t := &theft{
			number: len(w.thefts) + 1, memberID: m.ID().String(), serial: device.Info.Serial, kcv: device.KCV.String(),
		}
		w.say("  a thief has the device of %v: %v", m, t)
		w.thefts = append(w.thefts, t)
	}
}

// maySteal decides whether a machine that is about to be lost is stolen, or burns.
func (w *world) maySteal(m *member) {
	if !w.oneIn(4) {
		w.steal(m)
	}
}

func (w *world) stealDevice() {
	need(!w.recovered) // repair could not fill the next one
	m := pick(w, w.running())
	w.fault("the device of %v is gone, and is changed for a blank one", m)
	w.steal(m)
	w.loseDevice(m)
	w.mayReportThefts()
}

// mayReportThefts mostly reports them at once, and otherwise leaves that to a later step.
func (w *world) mayReportThefts() {
	if !w.oneIn(3) {
		w.reportThefts()
	}
}

// reportThefts follows stolen.md for each theft that the cluster does not know.
func (w *world) reportThefts() {
	for _, t := range those(w.thefts, func(t *theft) bool { return !t.reported }) {
		w.settle()
		c := w.operator()
		w.say("%v reports %v", c, t)
		d, r := w.rekey()
		entry := formerDevice(d, t.serial)
		request := api.RetireRequest{Serial: t.serial, Index: entry.Index, Lost: true, Reason: "stolen"}
		if entry.Open == 0 { // nodectl takes only these two check values: "the current value if in doubt"
			if request.KCV = d.KCV; t.kcv == r.FormerKCV {
				request.KCV = t.kcv
			}
		}
		t.reported = w.ask(c, api.DeviceRetire, request, nil) == nil
		w.settle()
	}
}

// checkOlder checks that each version which was made under another DKEK says so: a theft may still be unnoticed.
func (w *world) checkOlder(c caller, status api.Status) {
	for _, v := range sorted(w.versions, func(v *version) bool { return v.wrappedBy != nil }) {
		if v.wrappedBy[0] != status.DKEK.KCV {
			_, shown := w.show(c, v)
			statusHolds.require(shown.Older || shown.Gone(), "a former DKEK opens %v, which is not shown as older", v)
		}
	}
}

// checkThefts checks that neither the status nor the list of keys calls a key safe that a reported theft exposes.
func (w *world) checkThefts(c caller, status api.Status) {
	for _, t := range w.reportedThefts() {
		warned := warning(status, api.TopicWeakness, t.serial)
		if strings.Contains(warned, "is lost with the DKEK "+status.DKEK.KCV) {
			continue // this calls no key safe
		}
		theftShows.require(t.kcv != status.DKEK.KCV,
			"%v has the DKEK in force, and the warning about it is %q", t, warned)
		var list api.Keys
		w.ask(c, api.KeyList, api.KeyListQuery{Older: true}, &list)
		for _, v := range sorted(w.versions, func(v *version) bool { return slices.Contains(v.wrappedBy, t.kcv) }) {
			if _, shown := w.show(c, v); !shown.Gone() {
				listed := slices.ContainsFunc(list.Keys, func(key api.Key) bool { return key.Name == v.name })
				theftShows.require(listed && shown.Older, "%v opens %v, which key list --older does not show", t, v)
				theftShows.require(warned != "", "%v opens %v, and status does not warn of it", t, v)
			}
		}
	}
}
