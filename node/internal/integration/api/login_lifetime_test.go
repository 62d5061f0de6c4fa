package api_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
)

func TestALoginHasItsOwnSessionLength(t *testing.T) {
	for _, seconds := range []int64{fsm.MinSessionSeconds, fsm.MaxSessionSeconds} {
		t.Run(fmt.Sprint(seconds), func(t *testing.T) {
			inCluster(t, 1, func(t *testing.T, f *loginFixture) {
				m, app, length := f.Leader(), f.role("app", ""), time.Duration(seconds)*time.Second
				setAhead := f.withClock(m)
				app.Login.SessionSeconds = seconds
				app.Fingerprint = app.Login.Fingerprint()
				f.commit(app)
				index, session := m.View().Index(), f.session(m, "app")
				f.lookUp(m, session).want(200, fmt.Sprintf(`"creation_ttl":%d,`, seconds))
				renewed := f.ask(m, "PUT", "auth/token/renew-self", session, "").want(200, `"renewable":true`).Auth
				if int64(renewed.Seconds) != min(seconds, 900) || m.View().Index() != index {
					t.Errorf("%d seconds, %d new entries", renewed.Seconds, m.View().Index()-index)
				}
				setAhead(46 * time.Minute)
				claims := testissuer.ClaimsOf("app")
				claims["exp"] = time.Now().Add(time.Hour).Unix()
				tooLong := f.login(m, "app", f.issuer.Sign(claims)).want(200, "kcs1.").Auth.Token
				setAhead(0)
				f.lookUp(m, tooLong).want(403, "the session would last longer")
				setAhead(length - time.Second)
				f.lookUp(m, session).want(200, "")
				setAhead(length)
				f.lookUp(m, session).want(403, "the session expired").want(403, "invalid token")
				virtualtime.Sleep(15 * time.Second)
				setAhead(-46 * time.Minute)
				f.lookUp(m, session).want(403, "the session expired")
			})
		})
	}
}

func setLength(of *fsm.ClientAdd, seconds int64) *fsm.ClientSet {
	return &fsm.ClientSet{Fingerprint: of.Fingerprint, Login: &fsm.LoginChange{SessionSeconds: &seconds}}
}

func TestAShorterLengthEndsSessionsPermanently(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m, app := f.Leader(), f.role("app", "")
		f.commit(app)
		first := f.session(m, "app")
		f.commit(setLength(app, 900), setLength(app, 0), setLength(app, 3600))
		f.lookUp(m, first).want(200, "")
		f.commit(setLength(app, 0))
		second := f.session(m, "app")
		f.commit(setLength(app, 3600))
		f.lookUp(m, first).want(403, "shortened")
		f.lookUp(m, second).want(200, "")
	})
}

func TestAChangedLoginKeepsTheCountOfItsLimit(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m, app := f.Leader(), f.role("app", "")
		app.Verbs, app.Limits = fsm.AllVerbs, []fsm.UseLimit{{Keys: "*", Count: 1, Seconds: 3600}}
		f.commit(app)
		session := f.session(m, "app")
		f.ask(m, "POST", "transit/keys/k", session, `{"type":"ecdsa-p256"}`).want(200, "")
		f.sign(m, "transit", session).want(200, "")
		f.commit(setLength(app, 60))
		f.sign(m, "transit", f.session(m, "app")).want(429, "")
	})
}

func TestKeysAreFetchedAgainAfterTheClockJumps(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m, claims := f.Leader(), testissuer.ClaimsOf("app")
		setAhead := f.withClock(m)
		f.commit(f.role("app", testissuer.Name))
		f.session(m, "app")
		setAhead(48 * time.Hour)
		claims["exp"] = time.Now().Add(49 * time.Hour).Unix()
		f.login(m, "app", f.issuer.Sign(claims)).want(200, "")
	})
}
