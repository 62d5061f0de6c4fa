package clustercmd

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestARekeyIsAdvisedOnlyIfTheDKEKIsExposed(t *testing.T) {
	status := api.Status{Protections: []api.Protection{
		{Name: api.ProtectionDKEKAccess, State: api.ProtectionUnknown},
		{Name: api.ProtectionFailures, State: api.ProtectionBad},
	}}
	status.DKEK.Escrow = &api.Escrow{People: []string{"alice", "bob"}}
	if got := rekeyAdvice(status); got != nil {
		t.Errorf("got %q, want no advice", got)
	}
	status.Protections[0].State = api.ProtectionBad
	const want = "nodectl cluster change --rekey alice.person bob.person"
	if got := rekeyAdvice(status); len(got) != 1 || !strings.HasSuffix(got[0], want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
