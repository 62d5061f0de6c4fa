package simulation_test

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func keyActions() []action {
	return []action{
		{"create", 6, func(w *world) {
			w.create(w.user(), pick(w, those(w.keyNames(), func(name string) bool { return w.newest(name) == nil })))
		}},
		{"rotate", 4, func(w *world) { w.rotate(w.user(), pick(w, sorted(w.versions, everyVersion)).name) }},
		{"create under a name that was used", 1, func(w *world) {
			c, name := w.user(), pick(w, sorted(w.versions, everyVersion)).name
			w.say("%v creates %s again", c, name)
			request := api.KeyCreateRequest{Name: name, Type: string(typeOf(name))}
			keysStay.require(w.ask(c, api.KeyCreate, request, nil, api.CodeExists) != nil, "%s is a new key", name)
		}},
		{"use", 8, func(w *world) { w.use(w.user(), pick(w, w.inState(api.VersionEnabled))) }},
		{"take a MAC, or agree on a secret", 2, func(w *world) {
			c, v := w.user(), pick(w, w.inState(api.VersionEnabled))
			need(!w.settings[v.name].defaultUsage)
			u := otherUseOf(v)
			w.say("%v asks for %s with %v", c, u.route, v)
			w.refuseUnnamed(c, v, u.route, u.request)
			w.askApproved(c, v, u.route, u.request, u.answer, w.limited(c)...)
			w.used(c.person, v, u)
		}},
		{"verify", 1, func(w *world) {
			c, v := w.user(), pick(w, those(w.inState(api.VersionEnabled), func(v *version) bool { return v.signed != nil }))
			w.say("%v verifies a signature of %v", c, v)
			w.refuseUnnamed(c, v, api.KeyVerify, *v.signed)
			var answer api.VerifyResponse
			w.ask(c, api.KeyVerify, *v.signed, &answer)
			keysStay.require(answer.Valid, "%v refuses its own signature", v)
		}},
		{"show", 3, func(w *world) {
			c, v := w.user(), pick(w, w.inState(api.VersionEnabled))
			w.say("%v shows %v", c, v)
			w.show(c, v)
		}},
		{"list", 2, func(w *world) {
			c, list := w.user(), api.Keys{}
			need(len(w.versions) > 0)
			w.say("%v lists the keys", c)
			w.ask(c, api.KeyList, api.KeyListQuery{}, &list)
			rights.require(len(list.Keys) > 0, "%v gets an empty list", c)
		}},
		{"label", 1, func(w *world) {
			c, v, label := w.user(), pick(w, w.inState(api.VersionEnabled)), fmt.Sprint(w.rand.IntN(1e6))
			w.say("%v labels %s", c, v.name)
			w.ask(c, api.KeyLabels, api.KeyLabelsRequest{Key: v.name, Labels: map[string]string{"label": label}}, nil)
			w.labels[v.name] = label
		}},
		{"disable", 2, func(w *world) {
			c, v := w.user(), pick(w, those(w.inState(api.VersionEnabled, api.VersionDisabled), func(v *version) bool {
				return v.state == api.VersionEnabled || v.mark != ""
			}))
			w.say("%v disables %v", c, v)
			w.ask(c, api.KeyDisable, api.KeyRequest{Key: v.String()}, nil)
			v.state, v.mark = api.VersionDisabled, ""
		}},
		{"enable", 4, func(w *world) {
			c, v := w.user(), pick(w, w.inState(api.VersionDisabled))
			w.say("%v enables %v", c, v)
			w.askApproved(c, v, api.KeyEnable, api.KeyRequest{Key: v.String()}, nil)
			v.state, v.mark = api.VersionEnabled, ""
		}},
		{"disable with a mark", 2, (*world).disableMarked},
		{"enable with a mark", 3, (*world).enableMarked},
		{"delete", 3, func(w *world) {
			if c, v := w.user(), pick(w, w.inState(api.VersionEnabled, api.VersionDisabled)); w.oneIn(3) {
				w.deleteRange(c, v)
			} else {
				w.delete(c, v)
			}
		}},
		{"undelete", 4, func(w *world) {
			c, v := w.user(), pick(w, w.inState(api.VersionPending))
			w.say("%v undeletes %v", c, v)
			refusal := w.ask(c, api.KeyUndelete, api.KeyRequest{Key: v.String()}, nil, api.CodeWrongState)
			// keys.md: "It is destroyed when its waiting period ends".
			keysStay.require(refusal == nil || v.mayBeGone(w.now()), "%v is not due before %v: %v", v, v.due, refusal)
			need(refusal == nil)
			v.state = v.before
		}},
		{"import a private key", 2, (*world).importPrivate},
		{"store or remove a certificate", 2, (*world).certify},
		{"add a false attestation", 1, (*world).forgeAttestation},
		{"export, and import under another name", 1, (*world).exportAndImport},
	}
}

const day = 24 * time.Hour

func deletion(v *version, wait time.Duration) api.KeyDeleteRequest {
	return api.KeyDeleteRequest{Key: v.String(), AfterSeconds: new(int64(wait.Seconds()))}
}

func (w *world) delete(c caller, v *version) {
	wait := pick(w, []time.Duration{time.Second, time.Hour, 90 * time.Minute, 7 * day})
	w.say("%v deletes %v after %v", c, v, wait)
	began := w.now()
	w.askApproved(c, v, api.KeyDelete, deletion(v, wait), nil)
	v.deleted(began, wait)
}

// deleteRange deletes the versions from one up to the newest but one, and sometimes takes that back.
func (w *world) deleteRange(c caller, first *version) {
	for w.newest(first.name).number < first.number+2 {
		w.rotate(c, first.name)
	}
	newest := w.newest(first.name).number
	request := deletion(first, 7*day)
	if w.oneIn(3) && !w.settings[first.name].scheduled {
		request.Key = fmt.Sprintf("%v-%d", first, newest+uint32(1000*w.rand.IntN(2)))
		if key, _ := w.show(c, first); key.Newest == newest {
			w.say("%v deletes %s, with the newest version", c, request.Key)
			refusal := w.once(c, [16]byte{}, api.KeyDelete, request, nil)
			keysStay.require(refusal != nil, "%s is deleted", request.Key)
		}
		return
	}
	var within []*version // the model may lack versions that a schedule has made
	for n := first.number; n < newest && w.versions[ref{first.name, n}] != nil; n++ {
		within = append(within, w.versions[ref{first.name, n}])
	}
	request.Key = fmt.Sprintf("%v-%d", first, within[len(within)-1].number)
	w.say("%v deletes %s", c, request.Key)
	began := w.now()
	w.askApproved(c, first, api.KeyDelete, request, nil)
	deleted := those(within, func(v *version) bool { return v.state != api.VersionPending })
	var numbers []uint64
	for _, v := range deleted {
		v.deleted(began, 7*day)
		numbers = append(numbers, uint64(v.number))
	}
	if w.oneIn(2) {
		undo := api.KeyRequest{Key: first.name + "@" + string(fsm.FormatVersionRanges(numbers))}
		w.say("%v undeletes %s", c, undo.Key)
		w.ask(c, api.KeyUndelete, undo, nil)
		for _, v := range deleted {
			v.state = v.before
		}
	}
}

// lives reports whether a key has a version that is not deleted.
func (m model) lives(name string) bool {
	return len(sorted(m.versions, func(v *version) bool { return v.name == name && v.state != api.VersionPending })) > 0
}

func (w *world) rotate(c caller, name string) {
	w.say("%v rotates %s", c, name)
	expected := append(w.unlessDevices(w.settings[name]), c.unlessMakes(name)...)
	// keys.md: "Rotation requires at least one version that is not deleted".
	if !w.lives(name) {
		expected = append(expected, api.CodeWrongState)
	}
	// keys.md: "Only an operator can rotate a disabled key".
	staysDisabled := !slices.Contains(w.cluster.Operators, c.person) &&
		!slices.ContainsFunc(w.inState(api.VersionEnabled), func(v *version) bool { return v.name == name })
	if staysDisabled {
		expected = append(expected, api.CodeWrongState)
	}
	var key api.Key
	if refusal := w.askPermitted(c, name, api.KeyRotate, api.KeyRequest{Key: name}, &key, expected...); refusal != nil {
		need(!staysDisabled && w.unlessDevices(w.settings[name]) != nil && w.lowerCopies(name, refusal))
		w.askPermitted(c, name, api.KeyRotate, api.KeyRequest{Key: name}, &key)
	}
	w.requireUnusedNumber(name, key.Newest)
	keysStop.require(!staysDisabled || w.settings[name].scheduled, "%s was disabled, and %v has rotated it", name, c)
	keysStop.require(w.lives(name) || w.settings[name].scheduled, "%s was deleted, and has a new version", name)
	w.made(c, key)
}

func (v *version) deleted(at time.Time, wait time.Duration) {
	v.before, v.state, v.mark, v.wait, v.due = v.state, api.VersionPending, "", wait, at.Add(wait)
}

func (w *world) create(c caller, name string) {
	request, key := api.KeyCreateRequest{Name: name, Type: string(typeOf(name)), Usage: usageOf(name)}, api.Key{}
	var s keySettings
	if w.oneIn(3) {
		s = w.drawSettings(s)
	}
	request.Clients, request.Copies = s.fingerprints(), s.copies
	w.say("%v creates %s with %v", c, name, s)
	expected := append(w.unlessDevices(s), c.unlessMakes(name)...)
	if w.restored {
		expected = append(expected, api.CodeWrongState) // a device may keep a key of this name aside
	}
	need(w.ask(c, api.KeyCreate, request, &key, expected...) == nil)
	keysStay.require(s.copies <= len(w.members), "%s is acknowledged without its copies", name)
	w.settings[name] = s
	w.made(c, key)
}

// made notes the newest version of a key, which was acknowledged just now.
func (w *world) made(c caller, key api.Key) {
	shown := key.Versions[len(key.Versions)-1]
	v := &version{ref: ref{key.Name, shown.Number}, state: api.VersionEnabled, material: &material{public: shown.Public}}
	keysStay.require(w.versions[v.ref] == nil, "%v was made a second time", v)
	w.noteAttestation(v, shown)
	if w.aside[v.ref] != nil {
		keysStay.require(w.faulty, "%v is a new key now, although a device keeps the former %[1]v aside", v)
		w.freeName(v.name)
	}
	w.versions[v.ref] = v
	if isAES(v.name) {
		w.encrypt(c, v)
	}
}

// freeName forgets the versions that devices keep aside under a name. A version's number can be reused while the
// node that has quarantined it, or that node's device, is down.
func (w *world) freeName(name string) {
	maps.DeleteFunc(w.aside, func(r ref, _ *version) bool { return r.name == name })
}

// show checks that a node shows a version with its public key.
func (w *world) show(c caller, v *version) (api.Key, api.KeyVersion) {
	var key api.Key
	refusal := w.ask(c, api.KeyShow, api.KeyQuery{Key: v.String()}, &key, api.CodeNotFound)
	w.blame().require(refusal == nil, "%v: %v", c, refusal)
	at := slices.IndexFunc(key.Versions, func(shown api.KeyVersion) bool { return shown.Number == v.number })
	w.blame().require(at >= 0, "%v does not see %v", c, v)
	keysStay.require(bytes.Equal(key.Versions[at].Public, v.public), "%v has another public key", v)
	return key, key.Versions[at]
}

// blame returns the property that fails if a node does not find a key.
func (w *world) blame() property {
	if w.settled {
		return keysStay
	}
	return rights
}

func (w *world) encrypt(c caller, v *version) {
	var answer api.EncryptResponse
	request := api.EncryptRequest{Key: v.String(), Plaintext: []byte(v.String())}
	w.refuseUnnamed(c, v, api.KeyEncrypt, request)
	need(w.ask(c, api.KeyEncrypt, request, &answer, w.limited(c)...) == nil)
	v.ciphertext = answer.Ciphertext
}

// compareKeys compares all keys with the model, at these members of a settled cluster.
func (w *world) compareKeys(members []*member) {
	said := len(w.story)
	for _, v := range sorted(w.versions, everyVersion) {
		for _, m := range members {
			c := caller{w.cluster.Operators[0], m}
			key, shown := w.show(c, v)
			keysStay.require(shown.State == v.state || shown.Gone() && v.mayBeGone(w.now()), "%v is %s at %v, and should be %s", v, shown.State, m, v.state)
			keysStop.require(shown.Mark == v.mark, "%v has the mark %q at %v, and should have %q", v, shown.Mark, m, v.mark)
			w.compareChain(c, v, shown)
			w.compareAttestation(c, v, shown)
			keysStay.require(key.Labels["label"] == w.labels[v.name], "%s has the labels %v", v.name, key.Labels)
			switch u := useOf(v); {
			case len(w.eligibleFor(v.String())) == 0: // refuteKeyDevices checks that the status says so
			case v.state == api.VersionEnabled:
				if c.person = w.userOf(v.name); c.person != nil {
					w.use(c, v)
				}
			case !isAES(v.name) || v.ciphertext != nil:
				keysStop.require(w.once(c, [16]byte{}, u.route, u.request, u.answer) != nil, "%v uses %v, which is %s", c, v, v.state)
			}
		}
	}
	for _, name := range those(w.keyNames(), w.lives) {
		w.compareSchedule(caller{w.cluster.Operators[0], members[0]}, name)
	}
	w.story = w.story[:said]
	for _, m := range members {
		statusHolds.eventually(func() string { return w.compareCounts(m) })
	}
}

// exportAndImport checks that an export needs its approvals, and that its file gives no second key.
func (w *world) exportAndImport() {
	c, v := w.operator(), pick(w, those(w.inState(api.VersionEnabled), func(v *version) bool { return isAES(v.name) || isEC(v.name) }))
	w.reviveRule(v.name)
	w.refillAll()
	w.say("%v exports %v, and imports it under another name", c, v)
	var opened api.Ceremony
	var file api.KeyFile
	need(w.ask(c, api.KeyExport, api.KeyExportRequest{Key: v.String()}, &opened, api.CodeTooMany) == nil)
	fetch := api.KeyFileRequest{Ceremony: opened.ID}
	approvals.require(w.once(c, [16]byte{}, api.KeyFetch, fetch, &file) != nil, "%v is exported without approvals", v)
	w.approveByBoth(opened.ID, v.name)
	w.ask(c, api.KeyFetch, fetch, &file)
	refusal := w.ask(c, api.KeyImport, api.KeyImportRequest{Name: "copy", File: file.File}, nil, api.CodeExists, api.CodeNotAllowed)
	keysStay.require(refusal != nil, "%v has a second name", v)
}

// approveByBoth lets the operators approve a ceremony about a key, and the approvers of its rule.
func (w *world) approveByBoth(id, name string) {
	by := w.enoughOperators()
	if r := w.rules[name]; r != nil {
		by = append(w.approvers(r), w.cluster.Operators...)
	}
	for _, p := range by {
		if w.ceremony(id).State == api.CeremonyOpen {
			w.approve(id, []*person{p})
		}
	}
}
