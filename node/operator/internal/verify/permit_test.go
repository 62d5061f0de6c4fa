package verify

import (
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
)

// An operator's own approval is signed unread, so a node must not get it for another change.
func TestOwnApprovalIsOnlyForTheRequest(t *testing.T) {
	app := func(verbs fsm.Verbs, limits ...fsm.UseLimit) *fsm.ClientPermissions {
		return &fsm.ClientPermissions{
			Name: "app", Fingerprint: fsm.FingerprintOf([]byte("key")), Role: fsm.RoleUser, Prefixes: []string{"a"},
			Verbs: verbs, Limits: limits,
		}
	}
	a, b := fsm.UseLimit{Keys: "a", Count: 1, Seconds: 1}, fsm.UseLimit{Keys: "b", Count: 1, Seconds: 1}
	add := api.ClientAddRequest{Name: "app", Public: []byte("key"), Role: api.User, Prefixes: []string{"a"},
		Verbs: []api.Verb{api.VerbSign}}
	other, lift := add, api.ClientUnlimitRequest{Client: "app", Keys: "a"}
	other.Public = []byte("another key")
	set := api.ClientSetRequest{Client: "app", AddVerbs: []api.Verb{api.VerbList}}
	limited := add
	limited.Limits = []api.Limit{apiform.Limit(a)}
	deletion := api.KeyDeleteRequest{Key: "k@1", AfterSeconds: new(int64)}
	for name, c := range map[string]struct{ got, want bool }{
		"the client":  {PermitMatches(&fsm.Permit{Client: app(fsm.Sign)}, add), true},
		"more verbs":  {PermitMatches(&fsm.Permit{Client: app(fsm.AllVerbs)}, add), false},
		"another key": {PermitMatches(&fsm.Permit{Client: app(fsm.Sign)}, other), false},
		"its limit":   {PermitMatches(&fsm.Permit{Client: app(fsm.Sign, a)}, limited), true},
		"no limit":    {PermitMatches(&fsm.Permit{Client: app(fsm.Sign)}, limited), false},
		"a token":     {PermitMatches(&fsm.Permit{Token: &fsm.TokenTerms{}}, add), false},
		"the verb": {PermitMatches(&fsm.Permit{Client: app(fsm.Sign | fsm.List), Before: app(fsm.Sign)}, set),
			true},
		"all verbs": {PermitMatches(&fsm.Permit{Client: app(fsm.AllVerbs), Before: app(fsm.Sign)}, set), false},
		"the limit": {PermitMatches(&fsm.Permit{Client: app(fsm.Sign, b), Before: app(fsm.Sign, a, b)}, lift),
			true},
		"both limits": {PermitMatches(&fsm.Permit{Client: app(fsm.Sign), Before: app(fsm.Sign, a, b)}, lift),
			false},
		"the limit and more": {PermitMatches(&fsm.Permit{Client: app(fsm.AllVerbs), Before: app(fsm.Sign, a)}, lift),
			false},
		"the version": {PermitMatches(&fsm.Permit{Delete: &fsm.KeyUse{Name: "k", N: 1, After: 1}}, deletion),
			true},
		"all versions": {PermitMatches(&fsm.Permit{Delete: &fsm.KeyUse{Name: "k", After: 1}}, deletion), false},
		"a longer token": {PermitMatches(&fsm.Permit{Token: &fsm.TokenTerms{Seconds: 7200}},
			api.TokenCreateRequest{ExpiresSeconds: 3600}), false},
	} {
		if c.got != c.want {
			t.Errorf("%s: %v", name, c.got)
		}
	}
}

func TestOwnApprovalIsOnlyForTheKindAndEnd(t *testing.T) {
	binding := &fsm.LoginBinding{Issuer: "i"}
	f, at := binding.Fingerprint(), time.UnixMilli(9)
	permit := func(auth fsm.ClientAuth, ends, validFor int64) *fsm.Permit {
		return &fsm.Permit{Client: &fsm.ClientPermissions{Fingerprint: f, Auth: auth, Ends: ends, ValidFor: validFor}}
	}
	moved := func(ends, validFor int64) *fsm.Permit {
		return &fsm.Permit{Client: permit("", ends, validFor).Client, Before: permit("", 5, 0).Client}
	}
	token := api.ClientAddRequest{Auth: api.AuthToken, Fingerprint: f.String(), ValidForSeconds: 1}
	login := api.ClientAddRequest{Auth: api.AuthLogin, Login: (*api.LoginBinding)(binding)}
	otherToken, otherLogin := token, login
	otherToken.Fingerprint, otherLogin.Login = "00", &api.LoginBinding{Issuer: "j"}
	for name, c := range map[string]struct{ got, want bool }{
		"the token":     {PermitMatches(permit(fsm.AuthToken, 0, 1000), token), true},
		"another token": {PermitMatches(permit(fsm.AuthToken, 0, 1000), otherToken), false},
		"another kind":  {PermitMatches(permit(fsm.AuthKey, 0, 1000), token), false},
		"no end":        {PermitMatches(permit(fsm.AuthToken, 0, 0), token), false},
		"the login":     {PermitMatches(permit(fsm.AuthLogin, 0, 0), login), true},
		"another login": {PermitMatches(permit(fsm.AuthLogin, 0, 0), otherLogin), false},
		"the end stays": {PermitMatches(moved(5, 0), api.ClientSetRequest{}), true},
		"it goes":       {PermitMatches(moved(0, 0), api.ClientSetRequest{}), false},
		"forever":       {PermitMatches(moved(0, 0), api.ClientSetRequest{Forever: true}), true},
		"the time":      {PermitMatches(moved(9, 0), api.ClientSetRequest{EndsAt: &at}), true},
		"a later time":  {PermitMatches(moved(10, 0), api.ClientSetRequest{EndsAt: &at}), false},
		"the duration":  {PermitMatches(moved(0, 1000), api.ClientSetRequest{ValidForSeconds: 1}), true},
	} {
		if c.got != c.want {
			t.Errorf("%s: %v", name, c.got)
		}
	}
}

func TestOwnApprovalIsOnlyForTheFingerprint(t *testing.T) {
	q := api.ClientAddRequest{Fingerprint: fsm.FingerprintOf([]byte("key")).String()}
	for _, key := range []string{"key", "another", ""} {
		if PermitMatches(&fsm.Permit{Client: &fsm.ClientPermissions{Fingerprint: fsm.FingerprintOf([]byte(key))}}, q) != (key == "key") {
			t.Errorf("wrong for %q", key)
		}
	}
}

func TestOnlyAnExplicitRequestEndsARebuild(t *testing.T) {
	want := apiform.Policy(fsm.Policy{})
	for i, asked := range []*bool{nil, new(true), new(false)} {
		for j, p := range []*fsm.Proposal{{Policy: fsm.Policy{Rebuilding: true}}, {EndsRebuild: true}} {
			if want.Rebuilding = asked; (ProposedPolicy(want, p) == nil) != (i == j+1) {
				t.Errorf("wrong for request %d and proposal %d", i, j)
			}
		}
	}
}

func TestOwnApprovalIsOnlyForTheIssuersKeys(t *testing.T) {
	p := &fsm.Permit{
		Before: &fsm.ClientPermissions{Login: &fsm.LoginBinding{JWKSURL: "former"}},
		Client: &fsm.ClientPermissions{Login: &fsm.LoginBinding{Keys: [][]byte{{1}}}},
	}
	for i, change := range []*api.LoginChange{
		{Keys: [][]byte{{1}}}, nil, {Keys: [][]byte{{2}}}, {Keys: [][]byte{{1}}, SessionSeconds: new(int64(60))},
	} {
		if PermitMatches(p, api.ClientSetRequest{Login: change}) != (i == 0) {
			t.Errorf("wrong for %+v", change)
		}
	}
}

func TestTheEndOfRequiredAuditingMustBeRequested(t *testing.T) {
	want, proposal := apiform.Policy(fsm.Policy{}), &fsm.Proposal{EndsRequireAudit: true}
	if ProposedPolicy(want, proposal) == nil {
		t.Error("a request that omits the setting turns it off")
	}
	want.RequireAudit = new(false)
	if err := ProposedPolicy(want, proposal); err != nil {
		t.Error(err)
	}
}
