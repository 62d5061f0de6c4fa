package simulation_test

import (
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func clockJumpActions() []action {
	return []action{{"let clocks jump and return", 2, (*world).jumpAndReturn}}
}

// withClockJumps inserts the clockJumpActions into half of the scripts.
func (s script) withClockJumps() script {
	r := rand.New(rand.NewPCG(s.seed, 8))
	if s.seed < firstSmallSeed || r.IntN(2) == 0 {
		return s
	}
	return s.withInserted(r, urnOf(clockJumpActions()))
}

// jumpAndReturn makes one clock or all wrong for a while. Meanwhile the nodes may refuse anything, but must destroy no
// version early and serve no expired client. Afterwards the error must have no effect.
func (w *world) jumpAndReturn() {
	w.refillAll()
	w.stopWaiting()
	need(!w.hasDualControl())
	for len(w.deletable()) < 3 && !w.oneIn(6) {
		w.addVersion()
	}
	valid, expired := w.addTemporaryClient("valid", 90*day), w.addTemporaryClient("expired", 10*time.Second)
	time.Sleep(30 * time.Second)
	w.watchExpired(expired, time.Second)
	var deleted []*version
	if w.oneIn(2) {
		deleted = append(deleted, w.tryDeletion(time.Hour)()...)
	}

	wrong, by := w.members, pick(w, []time.Duration{3650 * day, 30 * day, -10 * day, -3650 * day})
	if w.oneIn(3) {
		wrong = []*member{pick(w, w.members)}
	}
	startsAtBoot := w.oneIn(2)
	w.setClocks(wrong, by, startsAtBoot)
	w.watchExpired(expired, pick(w, []time.Duration{4 * time.Second, time.Minute}))
	learnOutcome := func() []*version { return nil }
	if w.oneIn(2) {
		learnOutcome = w.tryDeletion(time.Hour)
		w.say("  an operator tries to change a client")
		w.once(w.operator(), [16]byte{}, api.ClientLimit, api.ClientLimitRequest{
			Client: valid.Name, Limit: api.Limit{Keys: "unused", Count: 1, PerSeconds: 1},
		}, nil)
		w.watchExpired(expired, 15*time.Second)
	}
	endsAtBoot := w.oneIn(3)
	w.setClocks(wrong, 0, endsAtBoot)
	w.watchExpired(expired, 15*time.Second)
	w.settle()
	deleted = append(deleted, learnOutcome()...)

	for _, m := range w.members {
		clocksRecover.eventually(func() string {
			if err := w.tryClient(m, valid); err != nil {
				return fmt.Sprintf("%v refuses a client with 90 days left: %v", m, err)
			}
			return ""
		})
	}
	for _, p := range []*person{valid, expired} {
		w.ask(w.operator(), api.ClientRemove, api.ClientRemoveRequest{Client: p.Name}, nil)
	}
	if candidates := w.deletable(); len(candidates) > 0 {
		c, v, began := w.operator(), pick(w, candidates), w.now()
		w.say("%v deletes %v after a second", c, v)
		w.ask(c, api.KeyDelete, deletion(v, time.Second), nil)
		v.deleted(began, time.Second)
		w.awaitDestruction(v)
	}
	w.requireWholePeriods()
	if len(deleted) > 0 {
		w.jump(45 * time.Minute)
		w.requireWholePeriods()
		w.jump(30 * time.Minute)
		w.awaitDestruction(deleted...)
	}
	if by > 0 && w.enabledVersion() < fsm.TimeResetSince {
		w.upgradeCluster() // until then, the log time cannot go back, and operators refuse ceremonies that expire by it
	}
	if by > 0 && by < 365*day && (startsAtBoot || endsAtBoot) { // nodes trust such a time, since it looks like a long power cut
		w.say("an operator resets the time")
		w.ask(w.operator(), api.ClusterResetTime, api.ResetTimeRequest{Now: w.now()}, nil)
		w.settle()
	}
	clocksRecover.eventually(func() string {
		if ahead := time.UnixMilli(w.newestView().Time()).Sub(w.now()); ahead > time.Minute {
			return fmt.Sprintf("the log time is %v ahead", ahead)
		}
		return ""
	})
}

// upgradeCluster upgrades all nodes, and enables the newest command version.
func (w *world) upgradeCluster() {
	w.upgradeNodes()
	c := w.operator()
	w.say("%v enables the newest command version", c)
	w.ask(c, api.ClusterUpgrade, api.UpgradeRequest{}, nil)
	w.enabled = true
	w.settle()
}

// setClocks gives the clocks of members an error, while their nodes run or during a power cut of three hours.
func (w *world) setClocks(members []*member, by time.Duration, atBoot bool) {
	w.fault("the clocks of %v are off by %v (at a boot: %t)", members, by, atBoot)
	if atBoot {
		if w.cutPower(members); len(w.running()) == 0 && w.oneIn(2) {
			w.jump(3 * time.Hour)
		}
	}
	for _, m := range members {
		m.clockError.Store(int64(by))
	}
	w.reconnect()
}

// addTemporaryClient adds a client that the model does not have. The step must remove it.
func (w *world) addTemporaryClient(name string, life time.Duration) *person {
	c, p := w.operator(), nodetest.NewOperator(fmt.Sprintf("%s-%d", name, w.rand.Uint32()))
	w.say("%v adds the client %s for %v", c, p.Name, life)
	w.ask(c, api.ClientAdd, api.ClientAddRequest{
		Name: p.Name, Public: p.Public().Public, Role: api.User, Prefixes: []string{""}, Verbs: api.Verbs(),
		ValidForSeconds: int64(life.Seconds()),
	}, nil)
	return p
}

// watchExpired checks for a while that no member serves a client that has really expired.
func (w *world) watchExpired(p *person, d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(2 * time.Second) {
		for _, m := range w.running() {
			keysStop.require(w.tryClient(m, p) != nil, "%v serves a client that has expired", m)
		}
	}
}

func (w *world) hasDualControl() bool { return w.policy.DualControl != nil && *w.policy.DualControl }

// deletable returns the enabled versions whose deletion needs no approvals.
func (w *world) deletable() []*version {
	if w.hasDualControl() {
		return nil
	}
	return those(w.inState(api.VersionEnabled), func(v *version) bool { return w.rules[v.name] == nil })
}

// tryDeletion requests a deletion once, if a version is deletable. The result updates the model when the cluster has
// settled, and returns the version if it was deleted.
func (w *world) tryDeletion(wait time.Duration) (learnOutcome func() []*version) {
	if len(w.deletable()) == 0 {
		return func() []*version { return nil }
	}
	c, v := w.operator(), pick(w, w.deletable())
	w.say("  %v tries to delete %v after %v", c, v, wait)
	v.deleted(w.now(), wait)
	err := w.once(c, [16]byte{}, api.KeyDelete, deletion(v, wait), nil)
	w.settled = false
	return func() []*version {
		w.settle()
		if _, shown := w.show(w.operator(), v); err != nil && shown.State == v.before {
			w.say("  %v was not deleted: %.100v", v, err)
			v.state = v.before
			return nil
		}
		return []*version{v}
	}
}

// requireWholePeriods checks that the versions whose waiting periods have not passed in running time are still there.
func (w *world) requireWholePeriods() {
	for _, v := range w.inState(api.VersionPending) {
		_, shown := w.show(w.operator(), v)
		periodsHold.require(!shown.Gone() || v.mayBeGone(w.now()), "%v is %s, %v early", v, shown.State, v.due.Sub(w.now()))
	}
}

func (w *world) awaitDestruction(versions ...*version) {
	for _, v := range versions {
		clocksRecover.eventually(func() string {
			if _, shown := w.show(w.operator(), v); !shown.Gone() {
				return fmt.Sprintf("%v is %s until %v, and was due at %v", v, shown.State, shown.DeleteAt, v.due.UTC())
			}
			return ""
		})
	}
}
