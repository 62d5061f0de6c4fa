package api_test

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

func TestALoginWithoutAnOwnerAdmitsNobody(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		const gitHub = "https://token.actions.githubusercontent.com"
		m, stored, owned := f.Leader(), f.role("stored", ""), f.role("owned", "")
		stored.Login.Issuer, stored.Login.Claims = gitHub, map[string]string{"ref": "main"}
		owned.Login.Issuer, owned.Login.Claims = gitHub, map[string]string{"ref": "main", "repository_owner_id": "1"}
		stored.Fingerprint, owned.Fingerprint = stored.Login.Fingerprint(), owned.Login.Fingerprint()

		q := signingUser("new")
		q.Auth, q.Login, q.Fingerprint, q.Public = api.AuthLogin, (*api.LoginBinding)(stored.Login), "", nil
		body, _ := json.Marshal(q)
		operator := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		refusal := operator.Send(m, "POST", "/v1/clients", clustertest.NewRequestID(), body).APIError()
		if refusal.Code != api.CodeBadRequest || !strings.Contains(refusal.Message, "identifies an owner") {
			t.Fatalf("adding the login: %+v", refusal)
		}

		f.commit(stored, owned) // the state machine accepts both
		claims := testissuer.ClaimsOf("job")
		claims["iss"], claims["ref"], claims["repository_owner_id"] = gitHub, "main", "1"
		f.login(m, "owned", f.issuer.Sign(claims)).want(200, "")
		f.login(m, "stored", f.issuer.Sign(claims)).want(403, "admits nobody")
		f.wantWarning(m, "logins as stored admit nobody")
	})
}

func TestAnEmptyKeySetWithdrawsTheIssuersKeys(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		m := f.Leader()
		f.commit(f.role("app", testissuer.Name))
		f.session(m, "app")
		f.issuer.HasNoKeys.Store(true)
		virtualtime.Sleep(5*time.Minute + 20*time.Second)
		f.login(m, "app", f.jwt("app")).want(403, unverified)
		f.wantWarning(m, "no public key for signatures")

		f.issuer.Unavailable.Store(true) // the node has only the set on its disk
		f.restart(m)
		f.login(m, "app", f.jwt("app")).want(403, unverified)

		f.issuer.HasNoKeys.Store(false)
		f.issuer.Unavailable.Store(false)
		virtualtime.Sleep(80 * time.Second)
		f.session(m, "app")
	})
}
