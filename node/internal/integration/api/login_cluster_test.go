package api_test

import (
	"crypto"
	"encoding/base64"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/auditlog"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestASessionWorksAtEveryMemberUntilItsClientOrSignerEnds(t *testing.T) {
	inCluster(t, 3, func(t *testing.T, f *loginFixture) {
		leader, signer, app := f.Leader(), f.Follower(), f.role("app", "")
		f.Create(leader, "transit/k", hsm.ECDSAP256)
		f.Create(leader, "other/k", hsm.ECDSAP256)
		f.commit(app)
		virtualtime.Sleep(10 * time.Second)
		index := leader.View().Index()
		auth := f.login(signer, "app", f.jwt("app")+"\n").want(200, "").Auth
		if auth.Seconds < 899 || auth.Seconds > 900 || leader.View().Index() != index {
			t.Errorf("%d seconds, %d new entries", auth.Seconds, leader.View().Index()-index)
		}
		for _, m := range f.Members {
			f.sign(m, "transit", auth.Token).want(200, "vault:v1:")
			f.sign(m, "other", auth.Token).want(403, "")
		}
		f.commit(&fsm.ClientRemove{Fingerprint: app.Fingerprint})
		f.lookUp(signer, auth.Token).want(403, "was removed")
		f.commit(app)
		f.lookUp(signer, auth.Token).want(403, "was removed")

		for _, end := range []func(){
			func() { clustertest.RotateKey(f.Cluster, signer) },
			func() { clustertest.Must(t, signer.Leave(t.Context(), "a test")) },
		} {
			session := f.session(signer, "app")
			f.lookUp(leader, session).want(200, "app")
			end()
			virtualtime.Sleep(time.Second)
			f.lookUp(leader, session).want(403, "current member")
		}
	})
}

func TestALaggingMemberDoesNotRefuseANewRole(t *testing.T) {
	inCluster(t, 3, func(t *testing.T, f *loginFixture) {
		leader, lagging := f.Leader(), f.Follower()
		f.Network.Delay(leader.Host, lagging.Host, 100*time.Millisecond)
		add := func(name string) {
			role := f.role(name, "")
			clustertest.Must(t, leader.ProposeAs(t.Context(), f.Operators[0].Public().Fingerprint(), role))
			if _, known := lagging.View().Client(role.Fingerprint); known {
				t.Fatal("the member does not lag")
			}
		}
		add("first")
		f.lookUp(lagging, f.session(leader, "first")).want(200, "first")
		add("second")
		f.session(lagging, "second")

		for _, m := range clustertest.Others(f.Cluster, lagging) {
			f.Network.Partition(m.Host, lagging.Host)
		}
		add("third")
		f.lookUp(lagging, f.session(leader, "third")).want(503, "")
		f.login(lagging, "third", f.jwt("third")).want(503, "")
		f.lookUp(leader, f.session(lagging, "first")).want(200, "first")
		f.Network.HealAll()
	})
}

func TestARestoreEndsSessions(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m := f.Leader()
		f.commit(f.role("app", ""))
		session, backup := f.session(m, "app"), clustertest.Backup(t, f.Cluster)
		clustertest.LoseLogs(f.Cluster)
		clustertest.RestoreAll(t, f.Cluster, f.Members, backup, operator.Restore{AcceptLoss: true})
		f.lookUp(m, session).want(403, "restored")
		f.lookUp(m, f.session(m, "app")).want(200, "app")
	})
}

// withClock restarts a member, and returns a function that sets how far its clock is ahead.
func (f *loginFixture) withClock(m *nodetest.Member) func(time.Duration) {
	var ahead atomic.Int64
	m.Config.Now = func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
	f.restart(m)
	return func(d time.Duration) { ahead.Store(int64(d)) }
}

func TestSessionsEndInTime(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m, guest := f.Leader(), f.role("guest", "")
		setAhead := f.withClock(m)
		guest.Ends = time.Now().Add(5 * time.Minute).UnixMilli()
		f.commit(guest, f.role("app", ""))
		short, session := f.login(m, "guest", f.jwt("guest")).Auth, f.session(m, "app")
		if f.lookUp(m, short.Token).want(200, ""); short.Seconds > 300 {
			t.Errorf("the session has %d seconds, more than its client", short.Seconds)
		}
		setAhead(5 * time.Minute)
		f.lookUp(m, short.Token).want(403, "expired")
		f.login(m, "guest", f.jwt("guest")).want(403, "expired")
		setAhead(14 * time.Minute)
		f.lookUp(m, session).want(200, "")
		setAhead(15 * time.Minute)
		f.lookUp(m, session).want(403, "the session expired")
	})
}

// Applications log in again after a 403, but only repeat the request after a 503.
func TestAnEndedSessionIsRefusedWithoutAMajority(t *testing.T) {
	inCluster(t, 2, func(t *testing.T, f *loginFixture) {
		m := f.Members[0]
		f.commit(f.role("app", ""))
		session := f.session(m, "app")
		f.Members[1].Close()
		time.Sleep(15 * time.Minute)
		f.lookUp(m, session).want(403, "the session expired")
	})
}

// The sessions are made as node/DESIGN.md says.
func TestAMemberCanSignSessionsOnlyForLogins(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		type fields = map[int]any
		m, app, token := f.Leader(), f.role("app", ""), f.role("token", "")
		token.Auth, token.Login, token.Fingerprint = fsm.AuthToken, nil, fsm.TokenFingerprint(m.Cluster(), "kct1.a")
		f.commit(app, token)
		withKey, own := clustertest.AddUser(f.Fixture, "key", []string{""}, fsm.Sign), clustertest.NodeSigner(m.Node)
		try := func(key crypto.Signer, domain fsm.Domain, who dkek.Fingerprint, changed fields) answer {
			s := fields{1: m.Cluster(), 2: 1, 3: m.Fingerprint(), 4: who, 5: 0, 6: "s"}
			s[7] = time.Now().Add(time.Hour).UnixMilli()
			if client, ok := m.View().Client(who); ok {
				s[5] = client.Index
			}
			maps.Copy(s, changed)
			signed, err := fsm.SignStatement(key, domain, s)
			clustertest.Must(t, err)
			content := append(signed.Signature, signed.Statement...)
			return f.lookUp(m, "kcs1."+base64.RawURLEncoding.EncodeToString(content))
		}
		try(own, "session", app.Fingerprint, nil).want(200, "app")
		operator := f.Operators[0].Public().Fingerprint()
		for _, who := range []dkek.Fingerprint{operator, m.Fingerprint(), withKey.Fingerprint, token.Fingerprint} {
			try(own, "session", who, nil).want(403, "client was removed")
		}
		late := time.Now().Add(61 * time.Minute).UnixMilli()
		try(own, "session", app.Fingerprint, fields{7: late}).want(403, "longer than its login allows")
		try(own, "session", app.Fingerprint, fields{1: dkek.ClusterID{1}}).want(403, "current member")
		try(own, "session", app.Fingerprint, fields{7: late, 8: 3600}).want(403, "shortened")
		try(own, "session", app.Fingerprint, fields{9: 1}).want(403, "shortened")
		try(own, "session", app.Fingerprint, fields{11: 1}).want(403, "current member")
		try(own, fsm.DomainAddress, app.Fingerprint, nil).want(403, "current member")
		try(f.Operators[0].Key, "session", app.Fingerprint, nil).want(403, "current member")
		try(f.Operators[0].Key, "session", app.Fingerprint, fields{3: operator}).want(403, "current member")

		if clustertest.UnderRace {
			return
		}
		// A leader's snapshot can call any client a login. A session must not get that client's approved uses.
		row, _ := m.View().Client(withKey.Fingerprint)
		for _, binding := range []*fsm.LoginBinding{app.Login, nil} {
			synctest.Wait()
			row.Auth, row.Login = fsm.AuthLogin, binding
			try(own, "session", withKey.Fingerprint, nil).want(403, "does not match its login settings")
		}
		synctest.Wait()
		row.Auth = fsm.AuthKey
	})
}

func TestStrangersGetOneRefusal(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m, forged := f.Leader(), testissuer.New("ES256").Sign(testissuer.Claims{"iss": "another"})
		f.issuer.Unavailable.Store(true)
		f.commit(f.role("pinned", ""), f.role("away", testissuer.Name), f.role("elsewhere", "https://other.test"))
		clustertest.AddUser(f.Fixture, "key", []string{""}, fsm.Sign)
		first := f.login(m, "nobody", forged).want(403, unverified)
		for _, role := range []string{"pinned", "away", "elsewhere", "key", f.Operators[0].Name} {
			f.login(m, role, forged).want(403, first.body)
		}
		told := f.login(m, "pinned", f.jwt("other")).want(403, "of the claim")
		if strings.Contains(told.body, "pinned") {
			t.Errorf("the refusal has the wanted value: %s", told.body)
		}
	})
}

func TestLoginsAreLimitedAndRecorded(t *testing.T) {
	folder := t.TempDir()
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m, path, log := f.Leader(), filepath.Join(folder, "audit"), &clustertest.LockedBuffer{}
		m.Config.Logger = slog.New(slog.NewTextHandler(log, nil))
		f.restart(m)
		f.Create(m, "transit/k", hsm.ECDSAP256)
		f.commit(f.role("app", ""), f.role("busy", ""))
		right, wrong, forged := f.jwt("busy"), f.jwt("other"), testissuer.New("ES256").Sign(testissuer.ClaimsOf("app"))
		refuseSome := func() {
			for range 20 {
				f.login(m, "busy", forged).want(403, unverified)
			}
			for range 20 {
				f.login(m, "busy", wrong).want(403, "claim")
			}
		}
		refuseSome()
		for range 500 {
			f.login(m, "busy", right).want(200, "")
		}
		if after := f.login(m, "busy", right).want(429, "too many logins").header.Get("Retry-After"); after != "1" {
			t.Errorf("Retry-After: %q", after)
		}
		f.session(m, "app")
		virtualtime.Sleep(20 * time.Millisecond)
		f.session(m, "busy")
		if lines := strings.Count(string(log.Bytes()), " role="); lines != 4 {
			t.Errorf("%d lines in the log, want one for each role and one for each kind of refusal", lines)
		}

		m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + path, Required: true}}
		f.restart(m)
		refuseSome()
		session := f.session(m, "app")
		f.sign(m, "transit", session).want(200, "")
		content, _ := os.ReadFile(path)
		got := ""
		for r := range auditlog.ParseLine(content) {
			if r.Kind == auditlog.KindUse && r.Caller == "client" && subject.Value(r.Detail, "source") != "" {
				got += r.Action + " " + r.Name + " " + subject.Value(r.Detail, "subject") + " " + r.Outcome + ";"
			}
		}
		if got != "client.login busy other forbidden;client.login app app ok;key.sign app app ok;" {
			t.Errorf("records: %s", got)
		}
		secrets := nodetest.Planted{"session": []byte(session), "right": []byte(right), "wrong": []byte(wrong)}
		if found := secrets.Search(append(content, log.Bytes()...)); found != nil {
			t.Errorf("the log or the sink has %v", found)
		}
		clustertest.Must(t, os.Rename(folder, folder+"-away"))
		f.login(m, "app", f.jwt("app")).want(503, "audit sink")
		f.login(m, "app", f.jwt("app")).want(503, "audit sink")
		clustertest.Must(t, os.Rename(folder+"-away", folder))
		virtualtime.Sleep(5 * time.Second)
		f.session(m, "app")
	})
}

func (f *loginFixture) wantWarning(m *nodetest.Member, words string) {
	f.T.Helper()
	_, got := clustertest.StatusOn(f.Cluster, m, api.TopicLogin)
	if !strings.Contains(got, words) || words == "" && got != "" {
		f.T.Fatalf("warnings: %q, want %q", got, words)
	}
}

func TestRotatedKeysAreFetchedOnceAMinute(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m := f.Leader()
		f.commit(f.role("app", testissuer.Name), f.role("pinned", ""))
		f.session(m, "app")
		first := f.jwt("app")
		f.issuer.Rotate()
		virtualtime.Sleep(58 * time.Second)
		f.login(m, "app", f.jwt("app")).want(403, unverified)
		virtualtime.Sleep(2 * time.Second)
		f.session(m, "app")
		f.login(m, "app", first).want(403, unverified)
		f.login(m, "pinned", f.jwt("pinned")).want(403, unverified)
		if fetches := f.issuer.Fetches.Load(); fetches != 2 {
			t.Errorf("%d fetches", fetches)
		}

		// A withdrawn key stops working, although nobody shows the new one.
		second := f.jwt("app")
		f.issuer.Rotate()
		virtualtime.Sleep(5*time.Minute + 10*time.Second)
		f.login(m, "app", second).want(403, unverified)
	})
}

func TestKeysOfAnIssuerThatIsAwayLastADay(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m, app, claims := f.Leader(), f.role("app", testissuer.Name), testissuer.ClaimsOf("app")
		claims["exp"] = time.Now().AddDate(0, 0, 2).Unix()
		jwt := f.issuer.Sign(claims)
		f.commit(app)
		virtualtime.Sleep(10 * time.Second) // the node fetches the keys before any login
		f.issuer.Unavailable.Store(true)
		setAhead := f.withClock(m)
		setAhead(23 * time.Hour)
		virtualtime.Sleep(10 * time.Second)
		f.login(m, "app", jwt).want(200, "")
		f.wantWarning(m, "logins as app will fail from 2000-01-02T00:0")
		setAhead(24 * time.Hour)
		f.login(m, "app", jwt).want(403, unverified)
		f.wantWarning(m, "app fail: cannot refresh the issuer's keys from https://issuer.test: the server responded with HTTP status 503")
		f.issuer.Unavailable.Store(false)
		virtualtime.Sleep(70 * time.Second)
		f.wantWarning(m, "")
		f.login(m, "app", jwt).want(200, "")

		f.commit(&fsm.ClientRemove{Fingerprint: app.Fingerprint})
		f.Eventually("no file", func() bool { return len(clustertest.FileNames(m.Config.Memory, "jwks")) == 0 })
	})
}

func TestKeysComeOnlyFromAllowedHosts(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m := f.Leader()
		f.commit(f.role("app", testissuer.Name), f.role("job", testissuer.Name))
		f.session(m, "app")
		m.Config.JWKS.Hosts = nil
		f.restart(m)
		f.login(m, "app", f.jwt("app")).want(403, unverified) // the keys on the disk do not count either
		f.login(m, "app", f.jwt("app")).want(403, "nodectl cluster diagnose")
		f.wantWarning(m, "logins as app and 1 more fail: the setting jwks-hosts does not allow issuer.test:443")
		if fetches := f.issuer.Fetches.Load(); fetches != 1 {
			t.Errorf("%d fetches", fetches)
		}

		m.Config.JWKS.Hosts = []string{"issuer.test:443"}
		clustertest.WriteFile(m.Config.Memory, clustertest.FileNames(m.Config.Memory, "jwks")[0], []byte("damaged"))
		f.restart(m)
		f.session(m, "app")
		f.wantWarning(m, "")

		broken := f.role("broken", "")
		broken.Login.Keys[0] = []byte{1}
		broken.Fingerprint = broken.Login.Fingerprint()
		f.commit(broken)
		f.wantWarning(m, "logins as broken fail: the client has no usable issuer key")
	})
}

func TestKeysStayOnDiskWhileAMemberLacksItsState(t *testing.T) {
	inCluster(t, 2, func(t *testing.T, f *loginFixture) {
		m := f.Members[0]
		f.commit(f.role("app", testissuer.Name))
		f.session(m, "app")
		f.issuer.Unavailable.Store(true)
		f.CrashAll()
		clustertest.ForgetCommits(m)
		m.Start()
		virtualtime.Sleep(30 * time.Second)
		f.Members[1].Start()
		f.AwaitDevice(m)
		f.session(m, "app")
	})
}
