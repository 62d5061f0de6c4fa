package simulation_test

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// keySettings hold for all versions of a key.
type keySettings struct {
	named  []*person // who alone may use it; nil is everybody
	bearer string    // the fingerprint of a token or login that is named beside those
	copies int
	every  time.Duration // the period of its schedule
	// scheduled is set once it has had a short schedule. It may then have versions of which no user was told.
	scheduled    bool
	defaultUsage bool // it was made at the Transit port
}

func (s keySettings) String() string {
	return fmt.Sprintf("the clients %v and %d copies", names(s.named), s.copies)
}

func (s keySettings) admits(p *person) bool { return s.named == nil || slices.Contains(s.named, p) }

func (s keySettings) fingerprints() (all []string) {
	for _, p := range s.named {
		all = append(all, p.Public().Fingerprint().String())
	}
	if all != nil && s.bearer != "" {
		all = append(all, s.bearer)
	}
	slices.Sort(all)
	return all
}

// drawSettings changes the clients or the copies. It may name a removed client, or want more copies than devices.
func (w *world) drawSettings(s keySettings) keySettings {
	if w.oneIn(2) || w.mixed { // the model of copies takes every device to be eligible
		s.named = some(w, []*person{w.people["app"], pick(w, w.cluster.Operators)})
	} else {
		s.copies = len(w.members) + pick(w, []int{-1, 0, 1})
		if w.oneIn(2) {
			s.copies = len(w.members)
		}
	}
	return s
}

func (w *world) changeSettings() {
	name := pick(w, w.inState(api.VersionEnabled, api.VersionDisabled)).name
	w.setKey(name, w.drawSettings(w.settings[name]))
}

// setKey changes the clients and copies of a key, and reports whether it has them now.
func (w *world) setKey(name string, next keySettings) bool {
	w.stopWaiting()
	w.repair() // the step must not end between the last approval and the change of the model
	w.reviveRule(name)
	c, opened := w.operator(), api.Ceremony{}
	w.say("%v gives %s %v", c, name, next)
	expected := []api.Code{api.CodeTooMany, api.CodeExists}
	if next.copies > len(w.members) {
		expected = append(expected, api.CodeBadRequest)
	}
	request := api.KeySetRequest{
		Key: name, Clients: next.fingerprints(), AnyClient: next.named == nil, Copies: &next.copies,
	}
	if w.ask(c, api.KeySet, request, &opened, expected...) != nil {
		return false
	}
	noSilentLoss.require(next.copies <= max(len(w.members), w.settings[name].copies),
		"%s can get more copies than there are devices", name)
	key, _ := w.show(c, w.newest(name))
	approvals.require(slices.Equal(key.Clients, w.settings[name].fingerprints()), "%s has other clients", name)
	w.approveByBoth(opened.ID, name)
	w.settings[name] = next
	return true
}

// refuseUnnamed ends the step of a caller whom a key does not name, after the refusal of its request. access.md:
// "A key that is made with --client can be used only by the clients that it names, and not even by an operator."
func (w *world) refuseUnnamed(c caller, v *version, route string, request any) {
	if w.settings[v.name].admits(c.person) {
		return
	}
	if w.settled { // otherwise the node may not know the list yet
		refusal := w.ask(c, route, request, nil, append(w.limited(c), api.CodeNotAllowed)...)
		keysStop.require(refusal != nil, "%v uses %v, which names other clients", c, v)
	}
	need(false)
}

// userOf returns somebody without limits who may use a key in a settled cluster, or nil. If all named clients are
// gone, the status must warn of that, and the key is freed as it advises.
func (w *world) userOf(name string) *person {
	s, app := w.settings[name], w.people["app"]
	if operators := those(w.cluster.Operators, s.admits); len(operators) > 0 {
		return operators[0]
	}
	if l := w.clients["app"]; l != nil && s.admits(app) {
		if l.any() {
			return nil
		}
		return app
	}
	if w.clients[byToken.Name] != nil && s.bearer == w.grants[byToken].fingerprint {
		return nil
	}
	w.requireWarning(api.TopicKeyClients, "nobody can use "+name)
	s.named, s.copies = []*person{w.cluster.Operators[0]}, min(s.copies, len(w.members))
	if !w.setKey(name, s) {
		return nil
	}
	return s.named[0]
}

// unlessDevices returns the refusal of a new version. approvals.md: "If a key requires more copies than it has
// eligible devices, you can use it but not rotate it."
func (w *world) unlessDevices(s keySettings) []api.Code {
	if s.copies > len(w.members) {
		return []api.Code{api.CodeWrongState}
	}
	return nil
}

// lacksCopies is part of the refusal of a new version for which there are too few devices.
const lacksCopies = "copies are required"

// lowerCopies does what the refusal of a new version advises, if it is about copies. It reports whether it did.
func (w *world) lowerCopies(name string, refusal *api.Error) bool {
	if !strings.Contains(refusal.Message, lacksCopies) {
		return false
	}
	s := w.settings[name]
	_, advice, _ := strings.Cut(refusal.Hint, "nodectl key set "+name)
	_, err := fmt.Sscanf(advice, " --copies %d", &s.copies)
	statusHolds.require(err == nil, "this advice does not help a key that exists: %v", refusal)
	return w.setKey(name, s)
}
