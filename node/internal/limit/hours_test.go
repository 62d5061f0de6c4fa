package limit

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
)

// Names that only the files of some machines have are stored as the names that every node knows.
func TestZonesThatOnlySomeMachinesHave(t *testing.T) {
	for _, name := range []string{"Europe/Berlin", "posix/Europe/Berlin", "right/Europe/Berlin", "Europe//Berlin", "./Europe/./Berlin"} {
		if h, err := HoursFromWire(&api.Hours{From: "08:00", Until: "18:00", Zone: name}); err != nil || h.Zone != "Europe/Berlin" {
			t.Errorf("%s is stored as %+v: %v", name, h, err)
		}
		if zone, err := loadZone(name); err != nil || zone.String() != "Europe/Berlin" { // as an earlier release has stored it
			t.Errorf("%s is read as %v: %v", name, zone, err)
		}
	}
	for _, name := range []string{"posixrules", "posix/posixrules", "./localtime", "posix/Local", "posix/", "right"} {
		if _, err := HoursFromWire(&api.Hours{From: "08:00", Until: "18:00", Zone: name}); err == nil {
			t.Errorf("%s is accepted", name)
		}
	}
}

// An update of the machine's time zones needs no restart.
func TestAZoneIsReadAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const name = "Pacific/Nauru"
		first, err := loadZone(name)
		if again, _ := loadZone(name); err != nil || again != first {
			t.Fatalf("it is read for each use: %v", err)
		}
		virtualtime.Sleep(time.Hour)
		if later, err := loadZone(name); err != nil || later == first {
			t.Errorf("it is not read again after an hour: %v", err)
		}
	})
}
