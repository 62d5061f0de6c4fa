package simulation_test

import (
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

func faultActions() []action {
	return []action{
		{"kill a node", 2, func(w *world) {
			m := pick(w, w.running())
			w.fault("%v is killed", m)
			m.Crash()
		}},
		{"restart a node", 2, func(w *world) {
			m := pick(w, w.members)
			w.fault("%v starts again", m)
			w.restart(m)
		}},
		{"start one node after a power cut", 1, func(w *world) {
			m := pick(w, w.members)
			w.fault("all nodes lose power, and %v starts", m)
			w.cluster.CrashAll()
			w.restart(m)
		}},
		{"upgrade a node", 3, func(w *world) {
			m := pick(w, those(w.members, func(m *member) bool { return m.old }))
			w.fault("%v is upgraded", m)
			w.upgrade(m)
		}},
		{"enable the newest command version", 3, func(w *world) {
			need(w.enabledVersion() < fsm.CommandVersion)
			w.settle()
			c := w.operator()
			w.say("%v enables the newest command version", c)
			if slices.ContainsFunc(w.members, func(m *member) bool { return m.old }) {
				w.ask(c, api.ClusterUpgrade, api.UpgradeRequest{}, nil, api.CodeWrongState) // settle checks that it had no effect
			} else {
				w.enabled = w.ask(c, api.ClusterUpgrade, api.UpgradeRequest{}, nil) == nil
			}
			w.settle()
		}},
		{"cut a node off", 2, func(w *world) {
			m := pick(w, w.members)
			w.fault("%v is cut off from the other nodes", m)
			w.links(m, w.cluster.Network.Partition)
		}},
		{"cut a link", 1, func(w *world) {
			need(len(w.members) > 2)
			two := shuffled(w, w.members)
			w.fault("%v and %v do not reach each other", two[0], two[1])
			w.cluster.Network.Partition(two[0].Host, two[1].Host)
		}},
		{"slow a node's links", 2, func(w *world) { // this is no fault: everything must work as before
			m := pick(w, w.members)
			w.say("%v is 40 ms away from the other nodes", m)
			w.links(m, func(a, b string) { w.cluster.Network.Delay(a, b, 40*time.Millisecond) })
		}},
		{"break a sink", 2, func(w *world) {
			m := pick(w, those(w.members, func(m *member) bool { return m.hasRequiredSink() && !m.sink.broken }))
			w.fault("the sink of %v fails", m)
			m.sink.setBroken(true)
		}},
		{"take rights away while all sinks fail", 1, (*world).revokeWithoutSinks},
		{"lose a device", 2, func(w *world) {
			need(!w.recovered)
			m := pick(w, w.members)
			w.fault("the device of %v dies, and is changed for a blank one", m)
			w.loseDevice(m)
		}},
		{"let seconds pass", 3, func(w *world) {
			d := pick(w, []time.Duration{time.Second, 5 * time.Second, 40 * time.Second})
			w.say("%v pass", d)
			time.Sleep(d)
		}},
		{"let hours or days pass", 3, func(w *world) { w.jump(pick(w, []time.Duration{2 * time.Hour, 3 * time.Hour, 8 * day})) }},
		{"repair, and compare", 4, func(w *world) {
			w.settle()
			w.say("the keys are compared with the model")
			w.compareKeys([]*member{pick(w, w.members)})
			w.compareClients()
		}},
	}
}

// fault says that a fault begins. It lasts until repair.
func (w *world) fault(format string, args ...any) {
	w.say(format, args...)
	w.faulty, w.outage, w.settled = true, true, false
	w.forgetUses()
}

func (w *world) forgetUses() {
	for _, l := range w.clients {
		l.used = 0
	}
}

// jump moves all clocks ahead. To let days pass on timers would take hours of heartbeats.
func (w *world) jump(d time.Duration) {
	w.say("%v pass", d)
	for _, v := range w.inState(api.VersionPending) {
		if len(w.running()) == 0 && !v.mayBeGone(w.now()) { // a deletion waits for its period in running time
			v.due = v.due.Add(d)
		}
	}
	w.ahead.Add(int64(d))
	for _, m := range w.running() {
		local.SkipTimeForTest(clustertest.LocalOf(m.Node), d)
	}
	time.Sleep(11 * time.Second) // until the nodes compare their clocks again: a comparison during the jump is wrong
	w.forgetUses()
}

func (w *world) links(m *member, change func(a, b string)) {
	for _, other := range w.members {
		if other != m {
			change(m.Host, other.Host)
		}
	}
}

func (w *world) restart(m *member) {
	if m.runs() {
		m.Crash()
	}
	m.Start()
}

func (w *world) upgrade(m *member) {
	if m.runs() {
		m.Close()
	}
	m.old = false
	m.Config.Memory.ReadUpTo(0)
	w.restart(m)
}

func (w *world) upgradeNodes() {
	for _, m := range those(w.members, func(m *member) bool { return m.old }) {
		w.fault("%v is upgraded", m)
		w.upgrade(m)
	}
	w.settle()
}

func (w *world) loseDevice(m *member) {
	if m.runs() {
		m.Crash()
	}
	m.NewDevice()
	if w.mixed {
		m.equip(m.has)
	} else if w.cards {
		m.useCards()
	}
	m.blank = true
	clear(w.aside) // it may have had the only copies
	w.restart(m)
}

// reconnect repairs links, disks and sinks, and starts all members.
func (w *world) reconnect() {
	w.cluster.Network.HealAll()
	w.delaySyncs(w.members, 0)
	for _, m := range w.members {
		if m.sink.setBroken(false); !m.runs() {
			w.restart(m)
		}
	}
}

// repair ends all faults. Damaged shares stay, unless a blank device needs them.
func (w *world) repair() {
	if !w.faulty {
		return
	}
	w.say("all faults are repaired")
	w.reconnect()
	w.plugDevices()
	w.faulty, w.repaired = false, time.Now()
	for _, m := range w.members {
		if m.blank {
			w.fill(m)
		}
	}
}

// settle repairs all faults, and waits until every member is ready and knows everything.
func (w *world) settle() {
	if w.settled {
		return
	}
	w.repair()
	w.repairShares()
	upgraded := !slices.ContainsFunc(w.members, func(m *member) bool { return m.old })
	allEnds.eventually(func() string {
		for _, m := range w.members {
			if err := m.Ready(); err != nil {
				return fmt.Sprintf("%v is not ready: %v", m, err)
			}
			status := w.status(caller{w.cluster.Operators[0], m})
			switch {
			case !status.Quorum:
				return fmt.Sprintf("%v has no quorum", m)
			case slices.ContainsFunc(status.Members, func(other api.Member) bool {
				return !other.Reachable && slices.Contains(w.memberNames(), other.Name)
			}):
				return fmt.Sprintf("%v has not heard from all members", m)
			case m.View().Digest() != w.members[0].View().Digest():
				return fmt.Sprintf("%v has another state than %v", m, w.members[0])
			case w.reportedGone(m): // if all members have just started, plugDevices has seen only their snapshots
				return fmt.Sprintf("%v has not reported that its device is back", m)
			case status.CommandVersion > w.enabledVersion(), upgraded && status.CommandVersion != w.enabledVersion():
				return fmt.Sprintf("the command version is %d", status.CommandVersion)
			case !status.Restore.Possible && !w.recovered:
				return fmt.Sprintf("%v says that no device can be filled: %s", m, status.Restore.Why)
			case rekeyRuns(status) && !w.recovered:
				return fmt.Sprintf("%v shows a rekey that goes on: %+v, %+v", m, status.DKEK.Rekey, status.Ceremonies)
			case status.RequireAudit != describe.RequiresAudit(w.policy):
				// audit-records.md: "The policy is retained through a replacement, a recovery and a restore".
				return fmt.Sprintf("%v reports that auditing is required: %t", m, status.RequireAudit)
			case !w.showsEscrow(status):
				return fmt.Sprintf("%v shows the escrow %+v, and the last one was %q: %q", m, status.DKEK.Escrow, w.escrow, status.Topics)
			}
		}
		for _, name := range those(w.keyNames(), func(name string) bool { return w.rules[name] != nil }) {
			if count := w.askWhoPinned(name); count < len(w.members) {
				return fmt.Sprintf("%d members have pinned the rule of %s", count, name)
			}
		}
		return ""
	})
	w.requireLateRecords()
	for _, l := range w.clients {
		l.known = true
	}
	w.settled, w.outage = true, false
	w.checkKept(w.members[len(w.members)-1])
}

// revokeWithoutSinks checks that a client which fills all sinks can be stopped.
func (w *world) revokeWithoutSinks() {
	need(w.sinks && w.clients["app"] != nil)
	v := pick(w, w.inState(api.VersionEnabled))
	w.settle()
	w.fault("all sinks fail; an operator disables %v, and removes app", v)
	for _, m := range w.members {
		m.sink.setBroken(true)
		w.once(caller{w.people["app"], m}, [16]byte{}, api.Random, api.RandomQuery{Bytes: 1}, nil)
	}
	c := w.operator()
	w.protectWithoutSinks(c)
	var key api.Key
	began := w.now()
	err := w.once(c, [16]byte{}, api.KeyDisable, api.KeyRequest{Key: v.String()}, &key)
	operatorsDo.require(err == nil && key.AuditPending, "%v is not disabled with its record pending: %v", v, err)
	w.expectLateRecord(c, api.KeyDisable, began)
	w.once(c, [16]byte{}, api.ClientRemove, api.ClientRemoveRequest{Client: "app"}, nil)
	v.state = api.VersionDisabled
	w.recordRemoval("app")
	var list api.Clients
	w.ask(c, api.ClientList, nil, &list)
	operatorsDo.require(len(those(list.Clients, func(c api.Client) bool { return c.Role != api.Approver })) == len(w.clients), "app is not removed")
	_, shown := w.show(c, v)
	operatorsDo.require(shown.State == v.state, "%v is %s", v, shown.State)
}

// finish ends a run. Once the faults are over and all deadlines have passed, nothing is left open, all
// keys work everywhere, and a blank device can get them.
func (w *world) finish() {
	w.say("the run ends")
	w.stopWaiting()
	w.settle()
	w.compareKeys(w.members[:1])
	w.upgradeNodes()
	time.Sleep(11 * time.Second) // a node starts to count the deletions of a snapshot when it next compares the clocks
	w.jump(8 * day)
	allEnds.eventually(func() string {
		for _, c := range w.status(w.operator()).Ceremonies {
			return fmt.Sprintf("a %s ceremony is %s", c.Kind, c.State)
		}
		for _, v := range w.inState(api.VersionPending) {
			if _, shown := w.show(w.operator(), v); shown.State != api.VersionDestroyed {
				return fmt.Sprintf("%v is %s, and waits for %v", v, shown.State, shown.Awaiting)
			}
		}
		return ""
	})
	if w.mixed && !w.recovered { // a software device brings back the keys that had none
		w.changeDevice(w.members[0], deviceModels[0])
	} else if !w.recovered {
		w.fault("the device of %v dies", w.members[0])
		w.loseDevice(w.members[0])
	}
	w.settle()
	w.compareKeys(w.members)
	w.compareClients()
	if _, r := w.rekey(); makesNoKeys(r) {
		w.refillAll()
		w.compareKeys(w.members)
	}
	w.settle()
	w.checkNothingFormer()
	for _, name := range those(w.keyNames(), w.lives) {
		if w.settings[name].copies > len(w.members) {
			w.requireWarning(api.TopicCopies, name+" cannot be rotated")
			if w.canPermit(name) {
				w.rotate(w.operator(), name)
			}
		}
	}
}
