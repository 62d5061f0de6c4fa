package api_test

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Every route is closed to all callers that the table does not name for it: they are
// refused before anything is read.
func TestEveryRouteKnowsItsCallers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		m := c.Members[0]
		operator := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		user, auditor := clustertest.AddBrowser(t, c, operator, "user"), clustertest.AddBrowser(t, c, operator, "auditor")
		_, unknown, _ := ed25519.GenerateKey(rand.Reader)
		callers := map[api.Who]*clustertest.Browser{
			api.Operator: operator, api.User: user, api.Auditor: auditor,
			"no key": clustertest.NewBrowser(t, c, nil), "unknown key": clustertest.NewBrowser(t, c, unknown),
		}
		for _, route := range api.Routes() {
			for who, b := range callers {
				if route.May(who) {
					continue
				}
				want := api.CodeForbidden
				if who == "no key" {
					want = api.CodeUnauthenticated
				}
				clustertest.WantCode(t, b.Send(m, route.Method, route.Path, clustertest.NewRequestID(), nil), want)
			}
		}
		clustertest.WantCode(t, operator.Get(m, "/v1/nothing"), api.CodeNotFound)
		clustertest.WantCode(t, operator.Send(m, "DELETE", "/v1/keys", "", nil), api.CodeBadRequest)
	})
}

// A removed client is refused at every node, even on an open connection.
func TestRemovedClientIsOut(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		operator := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		auditor := clustertest.AddBrowser(t, c, operator, api.Auditor)
		for _, m := range c.Members {
			c.Eventually("the auditor is known", func() bool { return auditor.Get(m, "/v1/members").Status == http.StatusOK })
		}
		clustertest.Decode[api.Ack](t, operator.Post(c.Follower(), "/v1/clients/remove", api.ClientRemoveRequest{Client: "a-auditor"}))
		for _, m := range c.Members {
			c.Eventually("the auditor is out", func() bool { return auditor.Get(m, "/v1/members").APIError().Code == api.CodeForbidden })
		}
	})
}

// A request that cannot be understood changes nothing, and the error says what is wrong.
func TestBadRequestsAreRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		m, b := c.Members[0], clustertest.NewBrowser(t, c, c.Operators[0].Key)
		token := func(content string, more ...string) clustertest.Reply {
			return b.Send(m, "POST", "/v1/tokens", clustertest.NewRequestID(), []byte(content), more...)
		}
		good := fmt.Sprintf(`{"fingerprint":%q}`, strings.Repeat("ab", 32))
		for what, r := range map[string]clustertest.Reply{
			"unknown field":   token(`{"fingerprint":"ab","surprise":1}`),
			"a field twice":   token(good[:len(good)-1] + "," + good[1:]),
			"in another case": token(good[:len(good)-1] + `,"FingerPrint":"ab"}`),
			"a label twice": b.Send(m, "POST", "/v1/keys", clustertest.NewRequestID(),
				[]byte(`{"name":"k","type":"ed25519","labels":{"a":"1","a":"2"}}`)),
			"two bodies":          token(good + good),
			"no JSON":             token(`fingerprint=ab`),
			"empty":               token(``),
			"a form":              token(good, "Content-Type", "application/x-www-form-urlencoded"),
			"no request ID":       b.Send(m, "POST", "/v1/tokens", "", []byte(good)),
			"a short request ID":  b.Send(m, "POST", "/v1/tokens", "abcd", []byte(good)),
			"an upper-case ID":    b.Send(m, "POST", "/v1/tokens", strings.Repeat("AB", 16), []byte(good)),
			"an unknown query":    b.Get(m, "/v1/keys?nme=a"),
			"a query where none":  b.Get(m, "/v1/members?a=b"),
			"a broken escape":     b.Get(m, "/v1/keys?label=share=50%"),
			"a semicolon":         b.Get(m, "/v1/keys?limit=1;prefix=l"),
			"a query not UTF-8":   b.Get(m, "/v1/keys?prefix=K%F6ln"),
			"a query on a change": b.Send(m, "POST", "/v1/tokens?expires_seconds=60", clustertest.NewRequestID(), []byte(good)),
			"no UTF-8": b.Send(m, "POST", "/v1/keys", clustertest.NewRequestID(),
				[]byte("{\"name\":\"k\",\"type\":\"ed25519\",\"labels\":{\"city\":\"K\xF6ln\"}}")),
			"limit too large":   b.Get(m, "/v1/keys?limit=1001"),
			"wait too long":     b.Get(m, "/v1/ceremony?id=ab&wait=31"),
			"a bad key name":    b.Get(m, "/v1/key?key=Tables"),
			"a version of zero": b.Get(m, "/v1/key?key=tables@0"),
			"expiry too short":  token(fmt.Sprintf(`{"fingerprint":%q,"expires_seconds":1}`, strings.Repeat("ab", 32))),
			"a KCV of nothing": b.Post(m, "/v1/dkek/import",
				api.ImportDKEKRequest{KCV: strings.Repeat("00", 8), At: []api.ImportPart{{Node: m.Name, Files: 1}}}),
			"no KCV": b.Post(m, "/v1/dkek/import", api.ImportDKEKRequest{At: []api.ImportPart{{Node: m.Name, Files: 1}}}),
		} {
			if said := r.APIError(); said.Code != api.CodeBadRequest {
				t.Errorf("%s: %d %s", what, r.Status, r.Body)
			}
		}
		clustertest.WantCode(t, token(`{"fingerprint":"`+strings.Repeat("a", api.MaxBody)+`"}`), api.CodeTooLarge)
		clustertest.WantCode(t, b.Get(m, "/v1/key?key=nothing-here"), api.CodeNotFound)
		if list := clustertest.Decode[api.Tokens](t, b.Get(m, "/v1/tokens")); len(list.Tokens) != 0 {
			t.Errorf("tokens were made: %v", list)
		}
	})
}

// The same request sent again changes nothing and gets the first answer. Another request
// with the same ID is a conflict.
func TestRequestIDsMakeRepeatingHarmless(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		b, id := clustertest.NewBrowser(t, c, c.Operators[0].Key), clustertest.NewRequestID()
		token := api.TokenCreateRequest{Fingerprint: strings.Repeat("ab", 32), Name: "first"}
		first := clustertest.Decode[api.Token](t, b.PostAs(c.Members[0], "/v1/tokens", id, token))
		virtualtime.Sleep(time.Minute)
		again := clustertest.Decode[api.Token](t, b.PostAs(c.Members[1], "/v1/tokens", id, token))
		if !reflect.DeepEqual(first, again) {
			t.Errorf("%+v, then %+v", first, again)
		}
		client := api.ClientAddRequest{Name: "x", Public: c.Operators[0].Public().Public, Role: api.Auditor}
		clustertest.WantCode(t, b.PostAs(c.Members[2], "/v1/clients", id, client), api.CodeConflict)

		ceremony := clustertest.NewRequestID()
		opened := clustertest.Decode[api.Ceremony](t, b.PostAs(c.Members[0], "/v1/dkek/create", ceremony, api.CreateDKEKRequest{}))
		same := clustertest.Decode[api.Ceremony](t, b.PostAs(c.Members[1], "/v1/dkek/create", ceremony, api.CreateDKEKRequest{}))
		if opened.ID != same.ID || !bytes.Equal(opened.Open, same.Open) {
			t.Errorf("a repeated request opened %s after %s", same.ID, opened.ID)
		}
	})
}

// A node without a quorum answers from its own state and says how old that is. It refuses
// changes, and says what to do.
func TestMinorityAnswersWithItsAge(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		b, alone := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Follower()
		if age := b.Get(alone, "/v1/members").Header.Get(api.HeaderStateAge); age != "0" {
			t.Errorf("a linearizable answer has age %q", age)
		}
		if age := b.Get(c.Leader(), "/health/state").Header.Get(api.HeaderStateAge); age == "0" {
			t.Error("an answer without a read barrier has the age of a linearizable one")
		}
		c.CrashAll(slices.DeleteFunc(slices.Clone(c.Members), func(m *nodetest.Member) bool { return m == alone })...)
		virtualtime.Sleep(10 * time.Second)
		r := b.Get(alone, "/v1/members")
		var seconds float64
		fmt.Sscan(r.Header.Get(api.HeaderStateAge), &seconds)
		least := 9.
		if clustertest.Hosted() {
			least = 8 // after a leader's death, a host names it for up to three timeouts of half a second
		}
		if members := clustertest.Decode[api.Members](t, r); len(members.Members) != 3 || seconds < least || seconds > 30 {
			t.Errorf("%d members, %s s old", len(members.Members), r.Header.Get(api.HeaderStateAge))
		}
		if id := r.Header.Get(api.HeaderNode); id != alone.ID().String() {
			t.Errorf("answered by %q", id)
		}
		status := clustertest.Decode[api.Status](t, b.Get(alone, "/v1/status"))
		if status.Quorum || status.CanLose.Voters != 0 || !strings.Contains(strings.Join(status.Warnings, "\n"), "no quorum") {
			t.Errorf("%+v", status)
		}
		clustertest.WantCode(t, b.Post(alone, "/v1/tokens", api.TokenCreateRequest{Fingerprint: strings.Repeat("cd", 32)}), api.CodeNoQuorum)
	})
}

// This test uses a cluster through HTTP only: it deals the DKEK, makes and uses keys, and
// reads everything.
func TestAClusterOverHTTP(t *testing.T) {
	t.Parallel()
	var metrics string
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		b, checked := clustertest.NewBrowser(t, c, c.Operators[0].Key), newContract(t)
		m := c.Members[1]
		status := clustertest.Decode[api.Status](t, checked(api.ClusterStatus, b.Get(m, "/v1/status")))
		if status.DKEK.State != "none" || status.Restore.Possible || status.Node.State != api.StateUnready {
			t.Errorf("before the deal: %+v", status)
		}
		opened := clustertest.Decode[api.Ceremony](t, checked(api.DKEKCreate, b.Post(m, "/v1/dkek/create", api.CreateDKEKRequest{})))
		signature, err := fsm.SignMessage(c.Operators[0].Key, fsm.DomainApproval, opened.Open)
		if err != nil {
			t.Fatal(err)
		}
		sign := api.CeremonySignRequest{ID: opened.ID, Operator: c.Operators[0].Public().Fingerprint().String(), Signature: signature}
		clustertest.Decode[api.Ceremony](t, checked(api.CeremonyApprove, b.Post(c.Members[2], "/v1/ceremony/approve", sign)))
		done := opened
		for done.State != api.CeremonyDone && done.State != api.CeremonyFailed {
			path := fmt.Sprintf("/v1/ceremony?id=%s&after=%d&wait=30", opened.ID, done.Revision)
			done = clustertest.Decode[api.Ceremony](t, checked(api.CeremonyShow, b.Get(m, path)))
		}
		if done.Outcome != "success" {
			t.Fatalf("%+v", done)
		}
		c.Eventually("the node is ready", func() bool { return b.Get(m, "/health/ready").Status == http.StatusOK })

		made := clustertest.Decode[api.Key](t, checked(api.KeyCreate, b.Post(m, "/v1/keys", api.KeyCreateRequest{Name: "db/tables", Type: "ed25519"})))
		if made.Newest != 1 || len(made.Versions) != 1 {
			t.Errorf("%+v", made)
		}
		signed := clustertest.Decode[api.SignResponse](t, checked(api.KeySign, b.Post(c.Members[0], "/v1/key/sign",
			api.SignRequest{Key: "db/tables", Inputs: [][]byte{[]byte("one"), []byte("two")}})))
		public := clustertest.Decode[api.PublicKey](t, checked(api.KeyPublic, b.Get(m, "/v1/key/public?key=db/tables")))
		parsed, err := x509.ParsePKIXPublicKey(public.Public)
		if err != nil {
			t.Fatal(err)
		}
		for i, message := range []string{"one", "two"} {
			if !ed25519.Verify(parsed.(ed25519.PublicKey), []byte(message), signed.Signatures[i]) {
				t.Errorf("the signature of %q does not verify", message)
			}
		}
		var many [][]byte
		for i := range api.MaxInputs {
			many = append(many, fmt.Append(nil, i))
		}
		signed = clustertest.Decode[api.SignResponse](t, b.Post(m, "/v1/key/sign", api.SignRequest{Key: "db/tables", Inputs: many}))
		for i, signature := range signed.Signatures {
			if !ed25519.Verify(parsed.(ed25519.PublicKey), many[i], signature) {
				t.Fatalf("of %d signatures, number %d does not belong to its input", len(many), i)
			}
		}
		clustertest.WantCode(t, b.Post(m, "/v1/key/sign", api.SignRequest{Key: "db/tables", Inputs: append(many, nil)}), api.CodeBadRequest)
		many[700] = make([]byte, api.MaxMessage+1)
		clustertest.WantCode(t, b.Post(m, "/v1/key/sign", api.SignRequest{Key: "db/tables", Inputs: many}), api.CodeTooLarge)
		user := clustertest.AddBrowser(t, c, b, api.User)
		other := clustertest.Decode[api.Key](t, b.Post(m, "/v1/keys", api.KeyCreateRequest{Name: "web/cookies", Type: "aes-256"}))
		c.Eventually("the user is known", func() bool { return user.Get(m, "/v1/whoami").Status == http.StatusOK })
		if list := clustertest.Decode[api.Keys](t, checked(api.KeyList, user.Get(m, "/v1/keys"))); len(list.Keys) != 1 || list.Keys[0].Name != "db/tables" {
			t.Errorf("the user sees %+v", list)
		}
		clustertest.WantCode(t, user.Post(m, "/v1/key/encrypt", api.EncryptRequest{Key: other.Name}), api.CodeNotAllowed)
		clustertest.WantCode(t, b.Get(m, "/v1/key/public?key="+other.Name), api.CodeNotAllowed)
		checked(api.Random, b.Get(m, "/v1/random?bytes=32"))

		signer, err := m.Key(t.Context(), "db/tables")
		clustertest.Must(t, err)
		chain := api.KeyCertificateRequest{Key: "db/tables", Chain: clustertest.ChainFor(t, signer.Public(), time.Hour)}
		clustertest.Decode[api.Key](t, checked(api.KeyCertificateSet, b.Post(m, "/v1/key/certificate", chain)))

		plan := api.PlanPostRequest{Document: []byte("plan"), PlanProgress: api.PlanProgress{State: api.PlanRunning}}
		plan.ID = api.PlanID(plan.Document)
		clustertest.Decode[api.PostedPlan](t, checked(api.PlanPost, b.Post(m, "/v1/plans", plan)))

		// Every answer to a read matches the document.
		for _, route := range api.Routes() {
			if route.Method != "GET" || !route.May(api.Operator) || route.Response == nil {
				continue
			}
			query := map[string]string{api.KeyShow: "?key=db/tables", api.KeyPublic: "?key=db/tables", api.CeremonyShow: "?id=" + opened.ID,
				api.CeremonyAttached: "?id=" + opened.ID, api.Random: "?bytes=16", api.KeyCertificateShow: "?key=db/tables",
				api.KeyLastUses: "?key=db/tables", api.KeyAttestationShow: "?key=db/tables", api.PlanShow: "?id=" + plan.ID,
				api.KeyIssued: "?key=db/tables", api.KeyRevocations: "?key=db/tables"}
			clustertest.Decode[any](t, checked(route.Name, b.Get(m, route.Path+query[route.Name])))
		}
		status = clustertest.Decode[api.Status](t, b.Get(m, "/v1/status"))
		if !status.DKEK.Proven || status.CanLose.Nodes != 1 || !status.Restore.Possible || status.Keys.Keys != 2 || len(status.Devices) != 3 {
			t.Errorf("%+v", status)
		}
		metrics = string(b.Get(m, "/metrics").Body)
		for _, line := range []string{"keycustodian_keys 2", "keycustodian_ready 1", "keycustodian_members 3", "keycustodian_share_healthy 1",
			"keycustodian_restore_failed 0", "keycustodian_device_pin_tries 3", `keycustodian_device_operations_total{failed="false",operation="generate"}`,
			`route="key.create"`} {
			if !strings.Contains(metrics, line) {
				t.Errorf("metrics lack %s", line)
			}
		}
		metricsAreDocumented(t, metrics)
		if audit := clustertest.Decode[api.Audit](t, b.Get(m, "/v1/audit?limit=3")); len(audit.Records) != 3 || audit.Next != 3 ||
			audit.Records[0].Action != "cluster.init" {
			t.Errorf("%+v", audit)
		}
	})
	t.Run("Prometheus accepts the metrics", func(t *testing.T) { promtool(t, metrics, "check", "metrics") })
}
