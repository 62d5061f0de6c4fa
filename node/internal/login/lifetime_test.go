package login_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestALoginHasItsOwnSessionLength(t *testing.T) {
	for _, seconds := range []int64{fsm.MinSessionSeconds, fsm.MaxSessionSeconds} {
		t.Run(fmt.Sprint(seconds), func(t *testing.T) {
			inCluster(t, 1, func(t *testing.T, f *fixture) {
				m, app, length := f.Leader(), f.role("app", ""), time.Duration(seconds)*time.Second
				setAhead := f.withClock(m)
				app.Login.SessionSeconds = seconds
				app.Fingerprint = app.Login.Fingerprint()
				f.commit(app)
				index, session := m.View().Index(), f.session(m, "app")
				f.lookUp(m, session).want(200, fmt.Sprintf(`"creation_ttl":%d,`, seconds))
				renewed := f.ask(m, "PUT", "auth/token/renew-self", session, "").want(200, `"renewable":true`).Auth
				if int64(renewed.Seconds) != seconds || m.View().Index() != index {
					t.Errorf("%d seconds, %d new entries", renewed.Seconds, m.View().Index()-index)
				}
				setAhead(-46 * time.Minute)
				f.lookUp(m, session).want(403, "the session would last longer")
				setAhead(length - time.Second)
				f.lookUp(m, session).want(200, "")
				setAhead(length)
				f.lookUp(m, session).want(403, "the session ended").want(403, "invalid token")
			})
		})
	}
}
