package simulation_test

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// firstClockSeed is the first seed that may have wrong clocks. Lower seeds are tied to known faults.
const firstClockSeed = 1000

func TestWrongClocks(t *testing.T) {
	testtier.Long(t)
	simulate(t, slices.Values([]uint64{1002, 1005, 1008}))
}

// withClocks inserts stale boots and clock steps into a third of the scripts.
func (s script) withClocks() script {
	if s.seed < firstClockSeed || s.seed%3 != 0 {
		return s
	}
	r := rand.New(rand.NewPCG(s.seed, firstClockSeed))
	for _, a := range urnOf(clockActions()) {
		s.steps = slices.Insert(s.steps, r.IntN(len(s.steps)), step{a, r.Uint64()})
	}
	return s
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
	w.deleteForAnHour(false)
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
	behind, logTime := outage, time.UnixMilli(w.members[0].View().Time())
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
	w.deleteForAnHour(in1970)

	w.say("the clocks are corrected")
	for _, m := range w.members {
		m.clockError.Store(0)
	}
	time.Sleep(11 * time.Second)
	w.delayed += w.now().Sub(logTime)
	w.restart(pick(w, w.members))
	w.settle()
	time.Sleep(time.Minute)
	w.compareKeys(w.members[:1])
}

// deleteForAnHour tries to delete a version that has no approval rule, if there is one.
func (w *world) deleteForAnHour(mustBeRefused bool) {
	candidates := those(w.inState(api.VersionEnabled), func(v *version) bool { return w.rules[v.name] == nil })
	if len(candidates) == 0 || w.policy.DualControl != nil && *w.policy.DualControl {
		return
	}
	c, v, began := w.operator(), pick(w, candidates), w.now()
	w.say("%v deletes %v after an hour", c, v)
	if mustBeRefused {
		keysStay.require(w.once(c, [16]byte{}, api.KeyDelete, deletion(v, time.Hour), nil) != nil, "%v is deleted", v)
		return
	}
	w.ask(c, api.KeyDelete, deletion(v, time.Hour), nil)
	v.deleted(began, time.Hour)
}
