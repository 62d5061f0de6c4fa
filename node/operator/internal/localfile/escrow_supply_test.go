package localfile

import (
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestOneMemberCannotClaimTheWholeDKEK(t *testing.T) {
	claim := api.DKEKNeeds{SoleHolders: map[string][]string{"kcv": {"a"}}}
	for _, c := range []struct {
		responses []api.DKEKNeeds
		kcv       string
		want      bool
	}{
		{[]api.DKEKNeeds{claim}, "kcv", true},
		{[]api.DKEKNeeds{claim}, "another", false},
		{[]api.DKEKNeeds{claim, {}}, "kcv", false},
		{[]api.DKEKNeeds{claim, {}, {}}, "kcv", false},
		{[]api.DKEKNeeds{claim, claim, {}}, "kcv", true},
	} {
		if got := isConfirmedSoleHolder(c.responses, c.kcv, api.Endpoint{ID: "a"}); got != c.want {
			t.Errorf("%v for %s: got %v", c.responses, c.kcv, got)
		}
	}
}
