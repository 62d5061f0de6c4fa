package api_test

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func (f *loginFixture) withLog(m *nodetest.Member) func() string {
	log := &clustertest.LockedBuffer{}
	m.Config.Logger = slog.New(slog.NewTextHandler(log, nil))
	f.restart(m)
	return func() string { return string(log.Bytes()) }
}

func (f *loginFixture) refused(m *nodetest.Member) []string {
	status, _ := clustertest.StatusOn(f.Cluster, m, api.TopicLogin)
	return status.RefusedLogins
}

func TestOperatorsLearnWhyALoginFails(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m, stranger := f.Leader(), testissuer.New("ES256")
		log := f.withLog(m)
		f.commit(f.role("pinned", ""), f.role("app", testissuer.Name), f.role("far", "https://other.test"))
		for _, row := range [][3]string{
			{"pinned", stranger.Sign(nil), "none of the login's stored issuer keys verifies"},
			{"app", stranger.Sign(nil), "matches the JWT's key ID"},
			{"app", stranger.SignRaw(`{"alg":"ES256"}`, "{}"), "issuer.test verifies the JWT's signature"},
			{"app", stranger.SignRaw(`{"alg":"RS512"}`, "{}"), "not a JWT signed with"},
			{"app", f.jwt("other"), "does not allow the value"},
			{"app", f.issuer.Sign(testissuer.Claims{"iss": testissuer.Name}), "(aud)"},
			{"far", f.jwt("far"), "jwks-hosts does not allow"},
			{"nobody", "a.b.c", "not a JWT"},
			{"nobody", f.jwt("app"), "the requested role does not exist"},
		} {
			virtualtime.Sleep(time.Minute)
			before := len(log())
			f.login(m, row[0], row[1]).want(403, "")
			logged, told := log()[before:], f.refused(m)[0]
			if !strings.Contains(logged, "role="+row[0]) || strings.Count(logged+told, row[2]) != 2 || strings.Contains(logged+told, row[1]) {
				t.Errorf("want %q; the log has %q, the status %q", row[2], logged, told)
			}
		}
	})
}

func TestStrangersLeaveFewLinesAndNoWarning(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m, forged := f.Leader(), testissuer.New("ES256").SignRaw(`{"alg":"ES256","kid":"call me"}`, "{}")
		log := f.withLog(m)
		for i := range 25 {
			f.commit(f.role(fmt.Sprint("app", i), ""))
		}
		f.login(m, "app0", f.jwt("other"))
		for i := range 25 {
			f.login(m, fmt.Sprint(forged, i), forged)
			f.login(m, "app0", forged)
		}
		if told := f.refused(m); len(told) != 3 || !strings.Contains(fmt.Sprint(told), "app0: 25 refused") {
			t.Errorf("the status has %q", told)
		}
		for i := range 25 {
			f.login(m, fmt.Sprint("app", i), forged)
		}
		all := fmt.Sprint(log(), f.refused(m))
		if strings.Count(all, "login refused") != 20 || len(f.refused(m)) != 20 || strings.Contains(all, "call me") || strings.Contains(all, forged[:20]) {
			t.Errorf("log and status: %s", all)
		}
		if !strings.Contains(all, "omitted=49") {
			t.Errorf("the log does not count the refusals that it omits: %s", all)
		}
		f.wantWarning(m, "")
		virtualtime.Sleep(10 * time.Minute)
		if told := f.refused(m); told != nil {
			t.Errorf("later the status has %q", told)
		}
	})
}

func TestALoginFollowsTheKeysThatItDiscovers(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m, app := f.Leader(), f.role("app", "")
		f.issuer.HasUnusableKey.Store(true)
		log := f.withLog(m)
		app.Login.Keys, app.Login.DiscoveryURL = nil, testissuer.Name
		app.Fingerprint = app.Login.Fingerprint()
		f.commit(app)
		f.session(m, "app")
		f.issuer.Rotate()
		virtualtime.Sleep(time.Minute)
		f.session(m, "app")
		if n := strings.Count(log(), `(kid \"unusable\") is skipped: field \"use\"`); n != 1 {
			t.Errorf("the skipped key is logged %d times", n)
		}
		f.issuer.Unavailable.Store(true)
		virtualtime.Sleep(6 * time.Minute)
		f.wantWarning(m, "cannot refresh the issuer's keys from https://issuer.test/.well-known/openid-configuration")
		f.restart(m)
		f.session(m, "app")
	})
}
