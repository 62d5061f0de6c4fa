package verbs

import (
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestAnInheritedDeviceIsFoundByItsMembersName(t *testing.T) {
	devices := []api.FormerDevice{
		{Serial: "1", Name: "a (before the rebuild)", Open: 1},
		{Serial: "2", Name: "b (before the rebuild)", Open: 1},
		{Serial: "3", Name: "b", Open: 1},
	}
	if d, err := findFormerDevice(devices, "a", 0); err != nil || d.Serial != "1" {
		t.Errorf("got %+v and %v, want device 1", d, err)
	}
	if d, err := findFormerDevice(devices, "b", 0); err == nil {
		t.Errorf("an ambiguous name selected %+v", d)
	}
}
