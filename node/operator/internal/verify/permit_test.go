package verify

import (
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/api"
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
		"the client":  {PermitsOnly(&fsm.Permit{Client: app(fsm.Sign)}, add), true},
		"more verbs":  {PermitsOnly(&fsm.Permit{Client: app(fsm.AllVerbs)}, add), false},
		"another key": {PermitsOnly(&fsm.Permit{Client: app(fsm.Sign)}, other), false},
		"its limit":   {PermitsOnly(&fsm.Permit{Client: app(fsm.Sign, a)}, limited), true},
		"no limit":    {PermitsOnly(&fsm.Permit{Client: app(fsm.Sign)}, limited), false},
		"a token":     {PermitsOnly(&fsm.Permit{Token: &fsm.TokenTerms{}}, add), false},
		"the verb": {PermitsOnly(&fsm.Permit{Client: app(fsm.Sign | fsm.List), Before: app(fsm.Sign)}, set),
			true},
		"all verbs": {PermitsOnly(&fsm.Permit{Client: app(fsm.AllVerbs), Before: app(fsm.Sign)}, set), false},
		"the limit": {PermitsOnly(&fsm.Permit{Client: app(fsm.Sign, b), Before: app(fsm.Sign, a, b)}, lift),
			true},
		"both limits": {PermitsOnly(&fsm.Permit{Client: app(fsm.Sign), Before: app(fsm.Sign, a, b)}, lift),
			false},
		"the limit and more": {PermitsOnly(&fsm.Permit{Client: app(fsm.AllVerbs), Before: app(fsm.Sign, a)}, lift),
			false},
		"the version": {PermitsOnly(&fsm.Permit{Delete: &fsm.KeyUse{Name: "k", N: 1, After: 1}}, deletion),
			true},
		"all versions": {PermitsOnly(&fsm.Permit{Delete: &fsm.KeyUse{Name: "k", After: 1}}, deletion), false},
		"a longer token": {PermitsOnly(&fsm.Permit{Token: &fsm.TokenTerms{Seconds: 7200}},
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
		"the token":     {PermitsOnly(permit(fsm.AuthToken, 0, 1000), token), true},
		"another token": {PermitsOnly(permit(fsm.AuthToken, 0, 1000), otherToken), false},
		"another kind":  {PermitsOnly(permit(fsm.AuthKey, 0, 1000), token), false},
		"no end":        {PermitsOnly(permit(fsm.AuthToken, 0, 0), token), false},
		"the login":     {PermitsOnly(permit(fsm.AuthLogin, 0, 0), login), true},
		"another login": {PermitsOnly(permit(fsm.AuthLogin, 0, 0), otherLogin), false},
		"the end stays": {PermitsOnly(moved(5, 0), api.ClientSetRequest{}), true},
		"it goes":       {PermitsOnly(moved(0, 0), api.ClientSetRequest{}), false},
		"forever":       {PermitsOnly(moved(0, 0), api.ClientSetRequest{Forever: true}), true},
		"the time":      {PermitsOnly(moved(9, 0), api.ClientSetRequest{EndsAt: &at}), true},
		"a later time":  {PermitsOnly(moved(10, 0), api.ClientSetRequest{EndsAt: &at}), false},
		"the duration":  {PermitsOnly(moved(0, 1000), api.ClientSetRequest{ValidForSeconds: 1}), true},
	} {
		if c.got != c.want {
			t.Errorf("%s: %v", name, c.got)
		}
	}
}

func TestOwnApprovalIsOnlyForTheFingerprint(t *testing.T) {
	q := api.ClientAddRequest{Fingerprint: fsm.FingerprintOf([]byte("key")).String()}
	for _, key := range []string{"key", "another", ""} {
		if PermitsOnly(&fsm.Permit{Client: &fsm.ClientPermissions{Fingerprint: fsm.FingerprintOf([]byte(key))}}, q) != (key == "key") {
			t.Errorf("wrong for %q", key)
		}
	}
}

func TestOnlyAnExplicitRequestEndsARebuild(t *testing.T) {
	want := apiform.Policy(fsm.Policy{})
	for i, asked := range []*bool{nil, new(true), new(false)} {
		for j, p := range []*fsm.Proposal{{Policy: fsm.Policy{Rebuilding: true}}, {EndsRebuild: true}} {
			if want.Rebuilding = asked; (Policy(want, p) == nil) != (i == j+1) {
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
		if PermitsOnly(p, api.ClientSetRequest{Login: change}) != (i == 0) {
			t.Errorf("wrong for %+v", change)
		}
	}
}

func TestTheEndOfRequiredAuditingMustBeRequested(t *testing.T) {
	want, proposal := apiform.Policy(fsm.Policy{}), &fsm.Proposal{EndsRequireAudit: true}
	if Policy(want, proposal) == nil {
		t.Error("a request that omits the setting turns it off")
	}
	want.RequireAudit = new(false)
	if err := Policy(want, proposal); err != nil {
		t.Error(err)
	}
}
