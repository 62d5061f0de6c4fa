package simulation_test

import (
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func mixedActions() []action {
	return []action{
		{"change a device for another model", 2, func(w *world) {
			need(w.mixed && !w.recovered)
			w.changeDevice(pick(w, w.members), pick(w, deviceModels))
		}},
		{"change a node's settings", 2, func(w *world) {
			need(w.mixed)
			m, e := pick(w, w.members), drawEquipment(w.rand)
			e.device, e.scratch = m.has.device, m.has.scratch
			w.reconfigure(m, e)
		}},
		{"leave with an escrow file", 2, func(w *world) {
			if len(w.dkekCopies) == 0 || w.oneIn(3) {
				w.makeEscrow()
			}
			if w.replaceOperator(); w.oneIn(2) {
				w.makeEscrow()
			}
		}},
		{"lose the download of a backup", 1, func(w *world) {
			c := w.operator()
			w.say("%v fetches a backup, which is not stored", c)
			w.ask(c, api.ClusterBackup, nil, new([]byte))
		}},
		{"replace the last device of a key", 1, (*world).replaceLastDevice},
	}
}

// needsEqualDevices are the actions whose model does not know which device can hold a key.
var needsEqualDevices = []string{
	"import a private key", "export, and import under another name", "adopt", "set a schedule",
	"wait for approvals, or approve what waits",
}

func drawsMixed(seed uint64) bool { return seed%4 == 3 }

// withMixed is withPlans for a cluster whose nodes differ.
func (s script) withMixed() script {
	if !drawsMixed(s.seed) {
		return s
	}
	r := rand.New(rand.NewPCG(s.seed, 3))
	s.setup = setup{
		mixed: true, equipmentSeed: s.seed, cards: true, version: fsm.CommandVersion,
		scheduled: s.setup.scheduled, slots: s.setup.slots, transit: s.setup.transit,
	}
	urn := append(urnOf(mixedActions()), actionNamed("create"), actionNamed("rotate"))
	s.steps = slices.Insert(slices.Clone(s.steps), 0, step{actionNamed("create"), r.Uint64()})
	for i := 4; i < len(s.steps); i++ {
		if r.IntN(5) == 0 {
			s.steps[i].action = urn[r.IntN(len(urn))]
		}
	}
	s.steps = those(s.steps, func(s step) bool { return !slices.Contains(needsEqualDevices, s.name) })
	return s
}

func (w *world) changeDevice(m *member, model deviceModel) {
	w.fault("%v gets %v, which is blank", m, model)
	m.has.device, m.has.scratch = model, model.format != "" && !m.has.lacksScratch()
	w.loseDevice(m)
}

func (w *world) reconfigure(m *member, e equipment) {
	w.fault("%v starts again with %v", m, e)
	m.sink.setBroken(false)
	m.equip(e)
	w.restart(m)
}

// replaceLastDevice leaves a key with one device, and replaces that node by one that cannot hold the key.
func (w *world) replaceLastDevice() {
	need(w.mixed && !w.recovered)
	w.settle()
	v := pick(w, liveVersions(w.newestView()))
	last := pick(w, w.eligible(v))
	unfit := pick(w, those(deviceModels, func(d deviceModel) bool { return !d.canHold(v) }))
	for _, m := range those(w.eligible(v), func(m *member) bool { return m != last }) {
		w.changeDevice(m, unfit)
	}
	w.settle()
	r := w.newReplacement(last, true)
	r.spare = w.newSpare()
	r.spare.has.device, r.spare.has.scratch = unfit, true
	r.spare.equip(r.spare.has)
	w.say("  %v gets %v instead", r.spare, unfit)
	c := &command{intention: r, author: pick(w, w.cluster.Operators), folder: r.people.folder, keys: r.people.keys}
	if !w.give(c) && w.oneIn(2) {
		r.AcceptLoss = true
		w.give(c)
	}
}

// unlessMakes returns the refusal of a new version at a node whose device lacks its type.
func (c caller) unlessMakes(name string) []api.Code {
	if c.at.has.device.makes(name) {
		return nil
	}
	return []api.Code{api.CodeUnsupported}
}

// versionUsedBy returns the version for which a request needs a device, or "".
func versionUsedBy(request any) string {
	switch q := request.(type) {
	case api.SignRequest:
		return q.Key
	case api.EncryptRequest:
		return q.Key
	case api.DecryptRequest:
		return q.Key
	case api.MACRequest:
		return q.Key
	case api.DeriveRequest:
		return q.Key
	}
	return ""
}

// nodeFor returns the node at which a caller sends a request, and ends the step if none could serve it. rekey.md: a
// node forwards operations, but "that is not possible for a key that has an approval policy or names its clients".
func (w *world) nodeFor(c caller, request any) *member {
	version := versionUsedBy(request)
	if !w.mixed || version == "" {
		return c.at
	}
	name, _, _ := strings.Cut(version, "@")
	able := those(w.eligibleFor(version), (*member).runs)
	if slices.Contains(able, c.at) || len(able) > 0 && w.rules[name] == nil && w.settings[name].named == nil {
		return c.at
	}
	return pick(w, servingOf(c.person, able))
}

// hasSingleDevice reports whether a key version has just one eligible device, so that its refill is an outage.
// It leaves out one member, which may be nil.
func (w *world) hasSingleDevice(without *member) bool {
	return w.mixed && slices.ContainsFunc(liveVersions(w.newestView()), func(v storedVersion) bool {
		return len(those(w.eligible(v), func(m *member) bool { return m != without })) == 1
	})
}

func (w *world) withoutScratch() []*member {
	return those(w.members, func(m *member) bool { return m.has.lacksScratch() })
}

// addScratchDevices does what the status advises. It is no fault, since it waits until the nodes are back.
func (w *world) addScratchDevices() {
	for _, m := range w.withoutScratch() {
		w.addScratchDevice(m)
	}
}

func (w *world) addScratchDevice(m *member) {
	w.say("  %v gets a scratch device (for all keys: %v)", m, m.has.fullScratch)
	m.has.scratch, w.outage, w.settled = true, true, false
	m.equip(m.has)
	w.restart(m)
	w.forgetUses()
	allBlank := !slices.ContainsFunc(w.members, func(m *member) bool { return !m.blank })
	allEnds.eventually(func() string {
		err := w.askRandom(m)
		if allBlank && err != nil && strings.Contains(err.Error(), hsm.ErrNotInitialised.Error()) {
			return "" // the node is back, but no device can generate random bytes until one is provisioned
		}
		if err != nil {
			return err.Error()
		}
		return ""
	})
}

var unfitScratch = regexp.MustCompile(`the scratch device of (\S+), .* can hold none of the keys`)

// changesScratch follows the advice of a ceremony that has failed for the model of a scratch device, if it is one.
func (w *world) changesScratch(detail string) bool {
	named := unfitScratch.FindStringSubmatch(detail)
	if named == nil {
		return false
	}
	m := w.members[slices.Index(w.memberNames(), named[1])]
	unfit := func(v storedVersion) bool { return !m.has.device.canHold(v) }
	refusalsDue.require(!m.has.fullScratch && slices.ContainsFunc(liveVersions(w.newestView()), unfit), "%s", detail)
	m.has.fullScratch = true
	w.addScratchDevice(m)
	w.settle()
	return true
}

// proveShares follows repair-node.md: it runs a drill at each holder.
func (w *world) proveShares() {
	w.settle()
	w.addScratchDevices()
	w.settle()
	for _, m := range w.members {
		for again := true; again; {
			w.say("  %v runs a drill", m)
			again = w.changesScratch(w.carryOut(api.DKEKDrill, api.DrillRequest{Node: m.Name, Sample: 1}))
		}
	}
}
