package operator

import (
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// An operator's own approval is signed unread, so a node must not get it for another change.
func TestOwnApprovalIsOnlyForTheRequest(t *testing.T) {
	app := func(verbs fsm.Verbs, limits ...fsm.UseLimit) *fsm.ClientRights {
		return &fsm.ClientRights{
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
	limited.Limits = []api.Limit{limitOf(a)}
	deletion := api.KeyDeleteRequest{Key: "k@1", AfterSeconds: new(int64)}
	for name, c := range map[string]struct{ got, want bool }{
		"the client":  {permitsOnly(&fsm.Permit{Client: app(fsm.Sign)}, add), true},
		"more verbs":  {permitsOnly(&fsm.Permit{Client: app(fsm.AllVerbs)}, add), false},
		"another key": {permitsOnly(&fsm.Permit{Client: app(fsm.Sign)}, other), false},
		"its limit":   {permitsOnly(&fsm.Permit{Client: app(fsm.Sign, a)}, limited), true},
		"no limit":    {permitsOnly(&fsm.Permit{Client: app(fsm.Sign)}, limited), false},
		"a token":     {permitsOnly(&fsm.Permit{Token: &fsm.TokenTerms{}}, add), false},
		"the verb": {permitsOnly(&fsm.Permit{Client: app(fsm.Sign | fsm.List), Before: app(fsm.Sign)}, set),
			true},
		"all verbs": {permitsOnly(&fsm.Permit{Client: app(fsm.AllVerbs), Before: app(fsm.Sign)}, set), false},
		"the limit": {permitsOnly(&fsm.Permit{Client: app(fsm.Sign, b), Before: app(fsm.Sign, a, b)}, lift),
			true},
		"both limits": {permitsOnly(&fsm.Permit{Client: app(fsm.Sign), Before: app(fsm.Sign, a, b)}, lift),
			false},
		"the limit and more": {permitsOnly(&fsm.Permit{Client: app(fsm.AllVerbs), Before: app(fsm.Sign, a)}, lift),
			false},
		"the version": {permitsOnly(&fsm.Permit{Delete: &fsm.KeyUse{Name: "k", N: 1, After: 1}}, deletion),
			true},
		"all versions": {permitsOnly(&fsm.Permit{Delete: &fsm.KeyUse{Name: "k", After: 1}}, deletion), false},
		"a longer token": {permitsOnly(&fsm.Permit{Token: &fsm.TokenTerms{Seconds: 7200}},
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
		return &fsm.Permit{Client: &fsm.ClientRights{Fingerprint: f, Auth: auth, Ends: ends, ValidFor: validFor}}
	}
	moved := func(ends, validFor int64) *fsm.Permit {
		return &fsm.Permit{Client: permit("", ends, validFor).Client, Before: permit("", 5, 0).Client}
	}
	token := api.ClientAddRequest{Auth: api.AuthToken, Fingerprint: f.String(), ValidForSeconds: 1}
	login := api.ClientAddRequest{Auth: api.AuthLogin, Login: (*api.LoginBinding)(binding)}
	otherToken, otherLogin := token, login
	otherToken.Fingerprint, otherLogin.Login = "00", &api.LoginBinding{Issuer: "j"}
	for name, c := range map[string]struct{ got, want bool }{
		"the token":     {permitsOnly(permit(fsm.AuthToken, 0, 1000), token), true},
		"another token": {permitsOnly(permit(fsm.AuthToken, 0, 1000), otherToken), false},
		"another kind":  {permitsOnly(permit(fsm.AuthKey, 0, 1000), token), false},
		"no end":        {permitsOnly(permit(fsm.AuthToken, 0, 0), token), false},
		"the login":     {permitsOnly(permit(fsm.AuthLogin, 0, 0), login), true},
		"another login": {permitsOnly(permit(fsm.AuthLogin, 0, 0), otherLogin), false},
		"the end stays": {permitsOnly(moved(5, 0), api.ClientSetRequest{}), true},
		"it goes":       {permitsOnly(moved(0, 0), api.ClientSetRequest{}), false},
		"forever":       {permitsOnly(moved(0, 0), api.ClientSetRequest{Forever: true}), true},
		"the time":      {permitsOnly(moved(9, 0), api.ClientSetRequest{EndsAt: &at}), true},
		"a later time":  {permitsOnly(moved(10, 0), api.ClientSetRequest{EndsAt: &at}), false},
		"the duration":  {permitsOnly(moved(0, 1000), api.ClientSetRequest{ValidForSeconds: 1}), true},
	} {
		if c.got != c.want {
			t.Errorf("%s: %v", name, c.got)
		}
	}
}
