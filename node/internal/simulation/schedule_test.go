package simulation_test

import (
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func (w *world) setSchedule() {
	c, name := w.user(), pick(w, w.inState(api.VersionEnabled, api.VersionDisabled)).name
	s := w.settings[name]
	s.every = pick(w, []time.Duration{0, time.Hour, 2 * time.Hour, day, fsm.MaxRotationInterval})
	s.scheduled = s.scheduled || 0 < s.every && s.every < fsm.MaxRotationInterval
	w.say("%v has %s rotated every %v", c, name, s.every)
	request := api.KeyScheduleRequest{Key: name, RotateEverySeconds: int64(s.every.Seconds())}
	if s.every == 0 || s.every == w.settings[name].every {
		need(w.ask(c, api.KeySchedule, request, nil) == nil)
	} else {
		need(w.askPermitted(c, name, api.KeySchedule, request, nil) == nil)
	}
	w.settings[name] = s
}

// compareSchedule checks the schedule of a key that is not deleted, and the versions that it made.
func (w *world) compareSchedule(c caller, name string) {
	s, newest := w.settings[name], w.newest(name)
	key, _ := w.show(c, newest)
	noSilentLoss.require(key.RotateEverySeconds == int64(s.every.Seconds()),
		"%s is rotated every %d seconds, and should be every %v", name, key.RotateEverySeconds, s.every)
	if !s.scheduled {
		return
	}
	last := func() api.KeyVersion { return key.Versions[len(key.Versions)-1] }
	due := func() bool { return key.RotateAt != nil && key.RotateAt.Before(w.now()) }
	// key schedule --help: "A key whose newest version is disabled or deleted is not rotated".
	switch _, r := w.rekey(); {
	case !due(), last().State == api.VersionDisabled:
	case last().State != api.VersionEnabled:
		w.requireWarning(api.TopicRotation, "the schedule of "+name+" waits")
	case makesNoKeys(r), s.copies > len(w.members):
		// tasks/keys.md: "cluster status warns if a rotation is half an hour late".
		warned := slices.Contains(w.status(c).Topics, api.TopicRotation)
		key, _ = w.show(c, newest)
		statusHolds.require(warned || w.now().Sub(*key.RotateAt) < 31*time.Minute, "%s is overdue unnoticed", name)
	default: // The nodes whose devices can hold the key take turns of five minutes.
		for end := time.Now().Add(5*time.Minute + patience); due(); key, _ = w.show(c, newest) {
			allEnds.require(time.Now().Before(end), "%s is not rotated", name)
			time.Sleep(5 * time.Second)
		}
	}
	if made := (ref{name, last().Number}); w.versions[made] == nil && last().State == api.VersionEnabled {
		if len(key.Versions) > 1 && !w.restored && last().Imported == "" {
			gap := last().CreatedAt.Sub(key.Versions[len(key.Versions)-2].CreatedAt)
			keysStay.require(gap >= time.Hour, "%v was made %v after the version before it", made, gap)
		}
		if c.person = w.userOf(name); c.person != nil {
			w.use(c, &version{ref: made, state: api.VersionEnabled, material: &material{public: last().Public}})
		}
	}
}
