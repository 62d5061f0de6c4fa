package simulation_test

import (
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

func servedActions() []action {
	return []action{{"start a node alone after a change", 2, (*world).startAloneAfterChange}}
}

// withLoneStarts inserts the servedActions into half of the scripts.
func (s script) withLoneStarts() script {
	r := rand.New(rand.NewPCG(s.seed, 7))
	if s.seed < firstSmallSeed || r.IntN(2) == 0 {
		return s
	}
	return s.withInserted(r, urnOf(servedActions()))
}

// A servedState is what the responses of a node have shown about its state.
type servedState struct {
	working, refused []*version
	removedClients   []*person
}

type servedStates map[*member]servedState

// isEasyToUse reports whether the first operator can try a version with one request.
func (w *world) isEasyToUse(v *version) bool {
	hasInput := !isAES(v.name) || v.ciphertext != nil
	return hasInput && w.rules[v.name] == nil && w.settings[v.name].admits(w.cluster.Operators[0])
}

func (w *world) tryUse(m *member, v *version) error {
	u := useOf(v)
	return w.once(caller{w.cluster.Operators[0], m}, [16]byte{}, u.route, u.request, u.answer)
}

func (w *world) tryClient(m *member, p *person) error {
	return w.once(caller{p, m}, [16]byte{}, api.Random, api.RandomQuery{Bytes: 1}, nil)
}

func hasCode(err error, codes ...api.Code) bool {
	refusal, ok := errors.AsType[*api.Error](err)
	return ok && slices.Contains(codes, refusal.Code)
}

// observeServed tries the keys and the removed clients at each running member. It records the responses that agree with
// the model, since only an older state can contradict those.
func (w *world) observeServed() servedStates {
	all := servedStates{}
	for _, m := range w.running() {
		var s servedState
		for _, v := range sorted(w.versions, w.isEasyToUse) {
			if err := w.tryUse(m, v); v.state == api.VersionEnabled && err == nil {
				s.working = append(s.working, v)
			} else if v.state != api.VersionEnabled && hasCode(err, api.CodeWrongState) {
				s.refused = append(s.refused, v)
			}
		}
		for _, name := range clientNames {
			if p := w.people[name]; w.clients[name] == nil && hasCode(w.tryClient(m, p), api.CodeForbidden) {
				s.removedClients = append(s.removedClients, p)
			}
		}
		all[m] = s
	}
	return all
}

// watchServed checks for a while that no running member contradicts what it has served. A member may serve nothing.
func (w *world) watchServed(served servedStates, d time.Duration) {
	for end, pause := time.Now().Add(d), 50*time.Millisecond; time.Now().Before(end); pause = min(4*pause, 5*time.Second) {
		if w.over {
			w.exitStopped()
		}
		for _, m := range w.running() {
			if m.reverted && w.hasMajority() { // a quorum may confirm its older state, and no file contradicts that
				delete(served, m)
			}
			for _, v := range served[m].working {
				err := w.tryUse(m, v)
				neverOlder.require(!hasCode(err, api.CodeNotFound, api.CodeWrongState, api.CodeForbidden),
					"%v has served %v, and now responds: %v", m, v, err)
			}
			for _, v := range served[m].refused {
				neverOlder.require(w.tryUse(m, v) != nil, "%v has refused %v, which is %s, and now uses it", m, v, v.state)
			}
			for _, p := range served[m].removedClients {
				neverOlder.require(w.tryClient(m, p) != nil, "%v has refused the removed client %s, and now serves it", m, p.Name)
			}
		}
		time.Sleep(pause)
	}
}

// startAloneAfterChange cuts the power just after the nodes have served a change, and starts one without the others.
func (w *world) startAloneAfterChange() {
	w.settle()
	w.stopWaiting()
	for _, m := range those(w.members, func(*member) bool { return !w.hosted && w.oneIn(2) }) {
		w.say("%v takes a snapshot", m)
		clustertest.TakeSnapshot(m.Node) // it fails if nothing is new
	}
	w.addVersion()
	if w.oneIn(2) {
		c, v := w.operator(), pick(w, w.inState(api.VersionEnabled))
		w.say("%v disables %v", c, v)
		w.ask(c, api.KeyDisable, api.KeyRequest{Key: v.String()}, nil)
		v.state, v.mark = api.VersionDisabled, ""
	}
	time.Sleep(pick(w, []time.Duration{0, 200 * time.Millisecond, 5 * time.Second}))
	served, m := w.observeServed(), pick(w, w.members)
	w.fault("all nodes lose power, and %v starts", m)
	w.cutPower(w.members)
	w.restart(m)
	w.watchServed(served, 10*time.Second)
}
