package api_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Programs of release 0.5.0 cannot decode a proposal that mentions required auditing, and would suspect a forgery.
func TestOldProgramsAreToldToUpgradeForRequiredAuditing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const oldProgram = "Go-http-client/1.1"
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		withSink(f, m)
		browser := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		check := func(userAgent, path, body string, wantRefusal bool) {
			t.Helper()
			method, id := "GET", ""
			if body != "" {
				method, id = "POST", clustertest.NewRequestID()
			}
			got := browser.Send(m, method, path, id, []byte(body), "User-Agent", userAgent).APIError()
			refused := got.Code == api.CodeUnsupported && strings.Contains(got.Hint, "upgrade nodectl")
			if refused != wantRefusal || (!refused && got.Code != "") {
				t.Errorf("%s, %s %s: %+v", userAgent, method, path, got)
			}
		}

		clustertest.Must(t, proposeAudit(f, true))
		check(oldProgram, "/v1/operators/chain?after=1", "", true)
		check("curl", "/v1/operators/chain?after=1", "", false)
		check(oldProgram, "/v1/operators/chain?after=2", "", false)
		check(oldProgram, "/v1/operators/govern", `{"number":2}`, true)
		for c := range m.View().OpenCeremonies() {
			t.Errorf("ceremony %v was left open", c.ID)
		}

		clustertest.Must(t, proposeAudit(f, false))
		check(oldProgram, "/v1/operators/chain?after=2", "", true)
		for c := range m.View().Ceremonies() {
			check(oldProgram, fmt.Sprint("/v1/ceremony?id=", c.ID), "", c.Kind == fsm.CeremonyOperatorChange)
		}
		check(oldProgram, "/v1/operators/govern", `{"number":3}`, false)
	})
}
