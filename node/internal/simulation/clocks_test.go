package simulation_test

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// firstClockSeed is the first seed that may have wrong clocks. Lower seeds are tied to known faults.
const firstClockSeed = 1000

func TestWrongClocks(t *testing.T) {
	testtier.Slowest(t)
	simulate(t, slices.Values([]uint64{1002, 1005, 1008}))
}

// withClocks inserts stale boots and clock steps into a third of the scripts.
func (s script) withClocks() script {
	if s.seed < firstClockSeed || s.seed%3 != 0 {
		return s
	}
	return s.withInserted(rand.New(rand.NewPCG(s.seed, firstClockSeed)), urnOf(clockActions()))
}

// clockActions correct the clocks before they end, because the other actions rely on world.now.
func clockActions() []action {
	return []action{
		{"step one clock", 3, (*world).stepOneClock},
		{"boot with stale clocks", 3, (*world).bootStale},
	}
}

// stepOneClock checks repair-start.md: "one wrong clock among three is outvoted".
func (w *world) stepOneClock() {
	w.settle()
	need(len(w.members) >= 3)
	m, by := pick(w, w.members), pick(w, []time.Duration{3650 * day, -10 * day})
	w.stopWaiting() // a node judges ceremonies by its own clock
	need(len(w.status(w.operator()).Ceremonies) == 0)
	w.say("the clock of %v is wrong by %v for a minute", m, by)
	m.clockError.Store(int64(by))
	w.deleteForAnHour()
	time.Sleep(time.Minute)
	w.requireWarning(api.TopicClock, m.Name+"'s clock is")
	m.clockError.Store(0)
	time.Sleep(11 * time.Second)
	keysStay.require(m.View().Time() <= w.now().Add(time.Second).UnixMilli(), "the log time is ahead")
	w.compareKeys([]*member{m})
	w.compareClients()
}

// bootStale checks that a deletion under stale clocks is refused, or keeps its whole waiting period.
func (w *world) bootStale() {
	w.settle()
	w.stopWaiting()
	const outage = 3 * time.Hour
	behind := outage
	in1970 := w.oneIn(2)
	w.fault("all nodes lose power, and boot with the time of the power cut, or in 1970: %t", in1970)
	w.cluster.CrashAll()
	w.jump(outage)
	if in1970 {
		behind = w.now().Sub(time.Unix(60, 0))
	}
	for _, m := range w.members {
		m.clockError.Store(int64(-behind))
	}
	w.reconnect()
	time.Sleep(20 * time.Second)
	learnOutcome := w.tryDeletion(time.Hour)

	w.say("the clocks are corrected")
	for _, m := range w.members {
		m.clockError.Store(0)
	}
	time.Sleep(11 * time.Second)
	w.restart(pick(w, w.members))
	w.settle()
	learnOutcome()
	time.Sleep(time.Minute)
	w.compareKeys(w.members[:1])
}

// deleteForAnHour deletes a version that has no approval rule, if there is one.
func (w *world) deleteForAnHour() {
	if len(w.deletable()) == 0 {
		return
	}
	c, v, began := w.operator(), pick(w, w.deletable()), w.now()
	w.say("%v deletes %v after an hour", c, v)
	w.ask(c, api.KeyDelete, deletion(v, time.Hour), nil)
	v.deleted(began, time.Hour)
}
