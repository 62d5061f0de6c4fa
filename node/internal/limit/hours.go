package limit

import (
	"fmt"
	"path"
	"slices"
	"strings"
	"sync"
	"time"
	_ "time/tzdata" // for machines and containers without time zones

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A client can be restricted to permitted hours ([fsm.UseHours]): a span of local time that recurs on certain
// weekdays. From (inclusive) and Until (exclusive) are minutes after midnight, and Days has one bit for each
// time.Weekday. The hours are open during the span, and closed otherwise.

// dayNames are in the order of time.Weekday.
var dayNames = []string{"sun", "mon", "tue", "wed", "thu", "fri", "sat"}

const (
	everyDay      = 1<<7 - 1 // fsm.UseHours.Days with the bits of all seven weekdays set
	minutesPerDay = 24 * 60
)

// zoneTTL is how long a time zone is cached. It is then reloaded, in case the machine's tzdata was updated.
const zoneTTL = time.Hour

// zoneCache maps canonical zone names to cachedZone values.
var zoneCache sync.Map

type cachedZone struct {
	*time.Location
	loadedAt time.Time
}

// canonicalZoneName returns a zone's name in the IANA database. It strips the prefixes under which some machines
// install further copies of the zones.
func canonicalZoneName(name string) string {
	return strings.TrimPrefix(strings.TrimPrefix(path.Clean(name), "posix/"), "right/")
}

// loadZone returns the named time zone. It rejects names for the local zone, which differs between machines. If
// reloading a cached zone fails, it continues to use the cached rules.
func loadZone(name string) (*time.Location, error) {
	name = canonicalZoneName(name)
	stored, _ := zoneCache.Load(name)
	cached, _ := stored.(cachedZone) // after a cache miss, the zero value counts as expired
	if time.Since(cached.loadedAt).Abs() < zoneTTL {
		return cached.Location, nil
	}
	isLocal := name == "Local" || name == "localtime"
	if zone, err := time.LoadLocation(name); err == nil && !isLocal {
		cached.Location = zone
	} else if cached.Location == nil {
		return nil, fmt.Errorf("unknown time zone %.70q", name)
	}
	zoneCache.Store(name, cachedZone{cached.Location, time.Now()})
	return cached.Location, nil
}

// isOpen reports whether the wall-clock time of t, which must be in h's zone, is within the permitted hours. If
// h.From is after h.Until, the span crosses midnight and belongs to the day on which it starts.
func isOpen(h *fsm.UseHours, t time.Time) bool {
	hour, minute, _ := t.Clock()
	now := uint16(hour*60 + minute)
	startsOn := func(day time.Weekday) bool { return h.Days&(1<<day) != 0 }
	today := t.Weekday()
	if h.From < h.Until {
		return startsOn(today) && h.From <= now && now < h.Until
	}
	if h.From > h.Until && now < h.Until { // the part of the span after midnight
		yesterday := (today + 6) % 7
		return startsOn(yesterday)
	}
	// The span crosses midnight, and only its part before midnight is left to check. (The state machine refuses
	// hours in which From equals Until.)
	return startsOn(today) && h.From <= now
}

// nextOpen returns the earliest time at or after t that is within the permitted hours. The hours can begin only
// when the clock reaches h.From or jumps at a daylight saving transition, so it steps between those instants.
func nextOpen(h *fsm.UseHours, t time.Time) time.Time {
	// The state machine refuses hours that have no weekday, start at or after 24:00, or end at 00:00, so only a
	// damaged state has them. They may never open, so the search stops after one step instead of looping for ever.
	invalid := h.Days&everyDay == 0 || h.From >= minutesPerDay || h.Until == 0
	for !isOpen(h, t) {
		hour, minute, second := t.Clock()
		timeOfDay := time.Duration(hour*3600+minute*60+second)*time.Second + time.Duration(t.Nanosecond())
		step := time.Duration(h.From)*time.Minute - timeOfDay
		if step <= 0 {
			step += 24 * time.Hour
		}
		if _, nextTransition := t.ZoneBounds(); nextTransition.After(t) {
			step = min(step, nextTransition.Sub(t))
		}
		t = t.Add(step)
		if invalid {
			break
		}
	}
	return t
}

// HoursFromWire converts permitted hours from their API form, in which an empty list of days means every day.
// It returns nil if wire is nil. Validating the range is left to the state machine.
func HoursFromWire(wire *api.Hours) (*fsm.UseHours, error) {
	if wire == nil {
		return nil, nil
	}
	h := &fsm.UseHours{Zone: canonicalZoneName(wire.Zone)}
	// Only some machines have the zone file posixrules. It is rejected here rather than in loadZone, so that an
	// existing limit that names it keeps working on those machines.
	if _, err := loadZone(wire.Zone); err != nil || h.Zone == "posixrules" {
		return nil, local.Malformed(
			"unknown time zone %.70q: specify an IANA name, such as Europe/Berlin or UTC", wire.Zone)
	}
	for _, name := range wire.Days {
		day := slices.Index(dayNames, name)
		if day < 0 {
			return nil, local.Malformed("invalid day %.20q: must be one of %s", name, strings.Join(dayNames, ", "))
		}
		h.Days |= 1 << day
	}
	if h.Days == 0 {
		h.Days = everyDay
	}
	var err error
	if h.From, err = parseTimeOfDay(wire.From); err != nil {
		return nil, err
	}
	if h.Until, err = parseTimeOfDay(wire.Until); err != nil {
		return nil, err
	}
	if h.Until == 0 && h.From > 0 {
		h.Until = minutesPerDay // in a span such as 22:00-00:00, 00:00 means the end of the day
	}
	return h, nil
}

// parseTimeOfDay converts HH:MM, from 00:00 to 24:00, to minutes since midnight.
func parseTimeOfDay(text string) (uint16, error) {
	if text == "24:00" {
		return minutesPerDay, nil
	}
	t, err := time.Parse("15:04", text)
	if err != nil {
		return 0, local.Malformed("invalid time of day %.20q: must be HH:MM, from 00:00 to 24:00", text)
	}
	return uint16(t.Hour()*60 + t.Minute()), nil
}
