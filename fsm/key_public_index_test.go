package fsm_test

import (
	"bytes"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestPublicIndexAgreesWithTheVersions(t *testing.T) {
	view := story(t).machine.State()
	index, compared := view.PublicIndex(), 0
	for v := range view.AllVersions(fsm.VersionRef{}) {
		end := bytes.Clone(v.Material.Public[len(v.Material.Public)/2:])
		if len(end) == 0 {
			continue
		}
		compared++
		if ref, ok := index.Match(v.Request, end); !ok || ref != v.Ref() {
			t.Errorf("%v: got %v, %v", v.Ref(), ref, ok)
		}
		if _, ok := index.Match(fsm.RequestID{}, end); ok {
			t.Errorf("%v matches another request", v.Ref())
		}
		end[0]++
		if _, ok := index.Match(v.Request, end); ok {
			t.Errorf("%v matches another public key", v.Ref())
		}
	}
	if compared < 2 {
		t.Errorf("the story has %d public keys", compared)
	}
}
