package agentcmd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/transit"
)

// A failure is logged only once. Nodes that do not answer, and refusals, are logged as a failed
// use of the custodian.
func TestAFailureOfPKCS11IsLoggedOnce(t *testing.T) {
	for _, test := range []struct {
		err   error
		asked bool // a node was asked
	}{
		{fmt.Errorf("sign: %w", &client.UnreachableError{Tries: []error{errors.New("connection refused")}}), true},
		{&api.Error{Code: api.CodeNotFound}, true},
		{errors.New("the mechanism is not known"), false},
	} {
		var log strings.Builder
		s := &agentServer{requests: newRequestLog(&log, slog.LevelInfo)}
		if test.asked {
			if _, err := custodian.Recorded(failingCustodian{err: test.err}, s.requests.add).Key(t.Context(), "www"); err == nil {
				t.Fatal("no error")
			}
		}
		s.pkcs11Reporter(custodian.Program{})("C_Sign", "www", test.err)
		s.requests.flush()
		if lines := strings.Count(log.String(), "\n"); lines != 1 {
			t.Errorf("%v: %d lines:\n%s", test.err, lines, log.String())
		}
	}
}

func TestTheLogDoesNotTakeUnknownForRoot(t *testing.T) {
	for want, program := range map[string]custodian.Program{
		"program=nginx pid=7 uid=0 ":               {Name: "nginx", PID: 7},
		"program=unknown pid=unknown uid=33 ":      {UID: 33},
		"program=unknown pid=unknown uid=unknown ": {},
	} {
		var log strings.Builder
		s := &agentServer{requests: newRequestLog(&log, slog.LevelInfo)}
		s.pkcs11Reporter(program)("C_SignInit", "www", errors.New("the mechanism is not known"))
		if s.requests.flush(); !strings.Contains(log.String(), want) {
			t.Errorf("%q is missing in %s", want, &log)
		}
	}
}

func TestRefusalsOfTransitAreCounted(t *testing.T) {
	var log strings.Builder
	uses := newRequestLog(&log, slog.LevelInfo)
	custodian := failingCustodian{err: &api.Error{Code: api.CodeForbidden}} // its refusals are counted as uses
	handler := transit.New(transit.Config{Custodian: custodian, Token: "secret", Refused: uses.addRefusal})
	for i := range 3 {
		for _, c := range [][2]string{
			{fmt.Sprint("secret", i), "a/sign/k"}, {"secret", fmt.Sprint("secret/", i)},
			{"secret", "a/encrypt/k?nonce=secret"}, {"secret", "a/sign/k"},
		} {
			r := httptest.NewRequest("PUT", "/v1/"+c[1], nil)
			r.Header.Set("X-Vault-Token", c[0])
			handler.ServeHTTP(httptest.NewRecorder(), r)
		}
	}
	uses.flush()
	for _, want := range []string{"403, reason: token", "404, reason: path", "400, reason: field nonce"} {
		if !strings.Contains(log.String(), want+`" times=3`) {
			t.Errorf("%q is missing in %s", want, &log)
		}
	}
	if strings.Count(log.String(), "\n") != 3 || strings.Contains(log.String(), "secret") {
		t.Errorf("want three lines without text from a request: %s", &log)
	}
	w := httptest.NewRecorder()
	uses.metricsHandler().ServeHTTP(w, httptest.NewRequest("GET", "/metrics", nil))
	if want := `refusals_total{reason="token",status="403"} 3`; !strings.Contains(w.Body.String(), want) {
		t.Errorf("the metrics lack %s", want)
	}
}

// failingCustodian is a custodian that only returns errors.
type failingCustodian struct {
	custodian.Custodian
	err error
}

func (failingCustodian) SeenVersions() *custodian.NewestVersions {
	return new(custodian.NewestVersions)
}

func (f failingCustodian) Key(context.Context, string) (api.Key, error) { return api.Key{}, f.err }
