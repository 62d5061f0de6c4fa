package trust

import (
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestFindMember(t *testing.T) {
	members := []api.Endpoint{{ID: "aaaa11", Name: "node-1"}, {ID: "aaaa22", Name: "node-12"},
		{ID: "bbbb33", Name: "other"}}
	for text, want := range map[string]string{
		"node-1": "aaaa11", "node-12": "aaaa22", "aaaa22": "aaaa22", "o": "bbbb33", "bbbb": "bbbb33",
		"b": "", "bbb": "", "aaaa": "", "node": "", "": "", "x": "",
	} {
		if m, err := FindMember(members, text); m.ID != want || (err == nil) != (want != "") {
			t.Errorf("%q: %v, %v", text, m, err)
		}
	}
}

func TestAnInventedMemberCannotTakeAnID(t *testing.T) {
	honest := api.Endpoint{ID: "aaaa11", Name: "a"}
	if m, _ := FindMember([]api.Endpoint{{ID: "bbbb22", Name: honest.ID}, honest}, honest.ID); m != honest {
		t.Errorf("by its name: %v", m)
	}
	if m, err := FindMember([]api.Endpoint{{ID: honest.ID, Name: "x"}, honest}, honest.ID); err == nil {
		t.Errorf("by the same ID: %v", m)
	}
}
