package safety_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

func TestTheReviewNamesSettingsThatANewNodeIsMissing(t *testing.T) {
	transit, plain := &api.MemberSettings{TransitPort: 8200}, &api.MemberSettings{}
	for name, test := range map[string]struct {
		a, b, joining *api.MemberSettings
		removed       string
		want          bool
	}{
		"all members have it":       {transit, transit, plain, "", true},
		"the new node has it":       {transit, transit, transit, "b", false},
		"its only node is replaced": {plain, transit, plain, "b", true},
		"its only node stays":       {transit, plain, plain, "b", false},
		"members do not report":     {nil, nil, plain, "b", false},
		"the new node is silent":    {transit, transit, nil, "b", false},
	} {
		p := safety.NewProjection(api.Status{Members: []api.Member{
			{ID: "a", Name: "a", MemberSettings: test.a}, {ID: "b", Name: "b", MemberSettings: test.b},
		}})
		p.Join(api.Endpoint{ID: "d", Name: "d"}, "soft", api.SetupState{MemberSettings: test.joining})
		p.Remove(test.removed)
		warns := func(e safety.Effect) bool { return e.Bad && strings.Contains(e.Text, "transit-listen") }
		if got := slices.ContainsFunc(p.Effects(), warns); got != test.want {
			t.Errorf("%s: got the effects %v", name, p.Effects())
		}
	}
}

func TestTheReviewWarnsOfTheFirstSoftwareDevice(t *testing.T) {
	for _, test := range []struct {
		member, joining string
		want            bool
	}{{"smartcard-hsm", "soft", true}, {"smartcard-hsm", "pkcs11", false}, {"soft", "soft", false}} {
		p := safety.NewProjection(api.Status{
			Members: []api.Member{{ID: "a", Name: "a"}}, Devices: []api.Device{{Node: "a", Name: "a", Kind: test.member}},
		})
		p.Join(api.Endpoint{ID: "d", Name: "d"}, test.joining, api.SetupState{})
		warns := func(e safety.Effect) bool { return e.Bad && strings.Contains(e.Text, "d has a software device") }
		if got := slices.ContainsFunc(p.Effects(), warns); got != test.want {
			t.Errorf("%s joins %s: got the effects %v", test.joining, test.member, p.Effects())
		}
	}
}
