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

// dayNames are in the order of time.Weekday.
var dayNames = []string{"sun", "mon", "tue", "wed", "thu", "fri", "sat"}

const (
	everyDay      = 1<<7 - 1
	minutesPerDay = 24 * 60
)

// zoneTTL is how long a zone's rules are used before they are read again: the machine's may have been updated.
const zoneTTL = time.Hour

// zoneCache has the cachedZone of each name that was found.
var zoneCache sync.Map

type cachedZone struct {
	*time.Location
	loadedAt time.Time
}

// canonicalZoneName returns a zone's name in the IANA database. Some machines have the same zone under further paths.
func canonicalZoneName(name string) string {
	return strings.TrimPrefix(strings.TrimPrefix(path.Clean(name), "posix/"), "right/")
}

// loadZone returns a time zone that means the same on every machine.
func loadZone(name string) (*time.Location, error) {
	name = canonicalZoneName(name)
	stored, _ := zoneCache.Load(name)
	cached, _ := stored.(cachedZone)
	if time.Since(cached.loadedAt).Abs() < zoneTTL {
		return cached.Location, nil
	}
	if zone, err := time.LoadLocation(name); err == nil && name != "Local" && name != "localtime" {
		cached.Location = zone
	} else if cached.Location == nil {
		return nil, fmt.Errorf("unknown time zone %.70q", name)
	}
	zoneCache.Store(name, cachedZone{cached.Location, time.Now()})
	return cached.Location, nil
}

// isOpen reports whether the clock on the wall shows a time within the hours.
func isOpen(h *fsm.UseHours, t time.Time) bool {
	hour, minute, _ := t.Clock()
	now, day := uint16(hour*60+minute), t.Weekday()
	switch {
	case h.From < h.Until && (now < h.From || now >= h.Until):
		return false
	case h.From > h.Until && now < h.Until:
		day = (day + 6) % 7 // the span began yesterday
	case now < h.From:
		return false
	}
	return h.Days&(1<<day) != 0
}

// nextOpen returns the first time from t on that is within the hours. They can begin only when the
// clock shows From, or when it is set for summer or winter.
func nextOpen(h *fsm.UseHours, t time.Time) time.Time {
	for !isOpen(h, t) {
		hour, minute, second := t.Clock()
		timeOfDay := time.Duration(hour*3600+minute*60+second)*time.Second + time.Duration(t.Nanosecond())
		step := time.Duration(h.From)*time.Minute - timeOfDay
		if step <= 0 {
			step += 24 * time.Hour
		}
		if _, end := t.ZoneBounds(); end.After(t) {
			step = min(step, end.Sub(t))
		}
		t = t.Add(step)
		if h.Days&everyDay == 0 || h.From >= minutesPerDay || h.Until == 0 {
			break // never open; only a damaged state has such hours
		}
	}
	return t
}

// HoursFromWire reads the hours of a request. The state checks their range.
func HoursFromWire(wire *api.Hours) (*fsm.UseHours, error) {
	if wire == nil {
		return nil, nil
	}
	h := &fsm.UseHours{Zone: canonicalZoneName(wire.Zone)}
	// posixrules is a file of some machines. A limit that was stored with it still works there.
	if _, err := loadZone(wire.Zone); err != nil || h.Zone == "posixrules" {
		return nil, local.Malformed("unknown time zone %.70q: want a name of the IANA database, such as Europe/Berlin or UTC", wire.Zone)
	}
	for _, name := range wire.Days {
		day := slices.Index(dayNames, name)
		if day < 0 {
			return nil, local.Malformed("day %.20q: want one of %s", name, strings.Join(dayNames, ", "))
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
		h.Until = minutesPerDay // 22:00-00:00
	}
	return h, nil
}

func parseTimeOfDay(text string) (uint16, error) {
	if text == "24:00" {
		return minutesPerDay, nil
	}
	t, err := time.Parse("15:04", text)
	if err != nil {
		return 0, local.Malformed("time of day %.20q: want hours and minutes, from 00:00 to 24:00", text)
	}
	return uint16(t.Hour()*60 + t.Minute()), nil
}
