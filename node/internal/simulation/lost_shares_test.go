package simulation_test

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

// afterLostMembers reads in the status whether too many shares went with the members. If so, people may put the
// repair off, unless a rekey cannot go on without it.
func (w *world) afterLostMembers() {
	atOnce := w.oneIn(2)
	w.recovered = true
	w.settle()
	w.mayReportThefts()
	d, r := w.rekey()
	w.recovered = d.Recovery.Way != api.ByShares && d.Recovery.Way != api.ByAbsentHolders
	w.settled = false
	if w.recovered && (atOnce || makesNoKeys(r)) {
		w.followAdvice()
	}
}

// followAdvice does what the status says in words about lost shares. That must work, and must not give up keys that
// people's files would save.
func (w *world) followAdvice() {
	need(w.recovered)
	w.settle()
	status := w.status(w.operator())
	d, r := w.rekey()
	way, advice := d.Recovery.Way, d.Recovery.Advice
	w.say("people follow the advice of the status: %s", way)
	statusHolds.require(warning(status, api.TopicLost, advice) != "", "no warning says %q: %q", advice, status.Warnings)
	present, former := w.copiesOf(d.KCV), w.copiesOf(r.FormerKCV)
	statusHolds.require(way != api.ByReshare || len(present) > 0, "people lack the files for: %s", advice)
	statusHolds.require(way != api.ByRebuild || len(former) > 0, "people lack the files for: %s", advice)
	switch {
	case len(present) > 0 && strings.Contains(advice, "cluster change --escrow"):
		w.reshareFrom(pick(w, present))
		w.recovered = false
		w.fault("  the device of %v dies", w.members[0])
		w.loseDevice(w.members[0])
		w.settle()
		w.refillAfterRestore(w.members[0])
		w.compareKeys(w.members[:1])
	case len(former) > 0 && strings.Contains(advice, "files of the former DKEK "+r.FormerKCV):
		w.restoreAsAdvised(pick(w, former), advice)
	case len(present) > 0 && strings.Contains(advice, "files of the new DKEK "+d.KCV):
		w.startNewCluster(pick(w, present), w.storeBackup(w.operator()))
	default:
		b := w.storeBackup(w.operator())
		for _, c := range slices.Concat(present, former) {
			saved, _ := b.openedBy(c.kcv)
			statusHolds.require(len(saved) == 0,
				"%v and a new backup would save %v, but the advice is: %s", c, saved, advice)
		}
		if makesNoKeys(r) || w.oneIn(2) {
			w.beginAnew()
		}
	}
}

func (w *world) restoreAsAdvised(from *dkekCopy, advice string) {
	if strings.Contains(advice, "make a backup now") {
		b := w.storeBackup(w.operator())
		_, lost := b.openedBy(from.kcv)
		announced := strings.Contains(advice, fmt.Sprintf("leaves out %d key version", len(lost)))
		statusHolds.require(len(lost) == 0 || announced, "%v are lost by the advice: %s", lost, advice)
		w.startNewCluster(from, b)
		return
	}
	for _, b := range slices.Backward(w.backups) { // "the last backup from before step 4"
		if saved, _ := b.openedBy(from.kcv); len(saved) > 0 {
			w.startNewCluster(from, b)
			return
		}
	}
	w.beginAnew() // they have made none
}

// beginAnew follows repair-shares.md for people without files: "create a new cluster with new keys".
func (w *world) beginAnew() {
	w.say("  they create a new cluster with new keys")
	w.replaceCluster()
	w.cluster.CreateDKEK()
}

// warning returns the first warning of a topic that contains a text, or "".
func warning(status api.Status, topic api.Topic, text string) string {
	for i, line := range status.Warnings {
		if status.Topics[i] == topic && strings.Contains(line, text) {
			return line
		}
	}
	return ""
}
