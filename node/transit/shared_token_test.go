package transit_test

import (
	"math"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/transit"
)

func authOf(s *served, path, body string) map[string]any {
	_, said := s.ask("PUT auth/"+path, body)
	auth, _ := said["auth"].(map[string]any)
	return auth
}

func TestEveryLeaseIsRenewableAndNotZero(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		now := time.Now()
		for ends, want := range map[time.Time]struct{ lease, ttl int }{
			{}:                        {768 * 3600, 0},
			now.Add(time.Millisecond): {1, 1},
			now.Add(2000 * time.Hour): {2000 * 3600, 2000 * 3600},
			now.AddDate(100, 0, 0):    {math.MaxInt32, math.MaxInt32},
		} {
			h := &host{clients: map[string]transit.Identity{"t": {Client: "app", Ends: ends, Custodian: user{}}}}
			s, lease := withToken(t, transit.NewShared(h), "t"), object("renewable", true, "lease_duration", want.lease)
			includes(t, authOf(s, "approle/login", object("role_id", "app", "secret_id", "t")), lease)
			includes(t, authOf(s, "token/renew-self", ""), lease)
			includes(t, s.must("GET auth/token/lookup-self", ""), object("ttl", want.ttl, "renewable", want.ttl > 0))
		}
	})
}

func TestRefusalsOfAToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, h := range []http.Handler{transit.NewShared(&host{}), transit.New(transit.Config{Custodian: stub{}, Token: "t"})} {
			for path, want := range map[string]time.Duration{
				"db/random": 0, "auth/token/renew-self": time.Second, "auth/token/renew": time.Second,
			} {
				start := time.Now()
				withToken(t, h, "former").refuses("PUT "+path, "", 403, "permission denied: invalid token")
				if took := time.Since(start); took != want {
					t.Errorf("%s is refused after %v, want %v", path, took, want)
				}
			}
		}
	})
}

func TestALoginAtTheAgentLastsWhileItIsRenewed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := transit.New(transit.Config{Custodian: stub{}, Token: "t"})
		app := withToken(t, h, authOf(withToken(t, h, "t"), "approle/login", "")["client_token"].(string))
		for range 3 {
			virtualtime.Sleep(500 * time.Hour)
			includes(t, authOf(app, "token/renew-self", ""), object("lease_duration", 768*3600))
		}
		virtualtime.Sleep(768 * time.Hour)
		app.refuses("PUT auth/token/renew-self", "", 403, "invalid token")
	})
}

func TestANodeRenewsOnlyTheCallersToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		app := transit.Identity{Client: "app", Ends: time.Now().Add(time.Hour), Custodian: user{}}
		s := withToken(t, transit.NewShared(&host{clients: map[string]transit.Identity{"own": app, "other": app}}), "own")
		includes(t, authOf(s, "token/renew", object("token", "own", "increment", "9h")),
			object("client_token", "own", "lease_duration", 3600, "renewable", true))
		for _, token := range []string{"other", "unknown"} {
			s.refuses("PUT auth/token/renew", object("token", token), 403, "can renew only itself")
		}
		s.refuses("PUT auth/token/renew", "", 400, "missing token")
	})
}
