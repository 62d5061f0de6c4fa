package console

import (
	"context"
	"encoding/json"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

const testHost = "127.0.0.1:7480"

// guarded is a guard in front of one endpoint, without a network.
type guarded struct {
	*guard
	serve   http.Handler
	reached int
	printed []string
}

func newGuarded() *guarded {
	g := &guarded{}
	g.guard = newGuard(testHost, func(next string) { g.printed = append(g.printed, next) })
	g.serve = g.handler(map[string]endpoint{"act": jsonEndpoint(func(_ context.Context, q api.KeyRequest) (any, error) {
		g.reached++
		if q.Key == "refused" {
			return nil, &api.Error{Code: api.CodeUnauthenticated, Message: "it waits\u202e for approvals", Hint: "ask bob"}
		}
		return q, nil
	})}, new(cli.App).HintFor)
	return g
}

// send sends what the page would send, with changes.
func (g *guarded) send(name, secret, body string, changes ...func(*http.Request)) *httptest.ResponseRecorder {
	r := httptest.NewRequest(http.MethodPost, "http://"+testHost+"/api/"+name, strings.NewReader(body))
	r.Header.Set("Origin", "http://"+testHost)
	r.Header.Set("Authorization", "Bearer "+secret)
	for _, change := range changes {
		change(r)
	}
	w := httptest.NewRecorder()
	g.serve.ServeHTTP(w, r)
	return w
}

func (g *guarded) enter(t testing.TB) string {
	t.Helper()
	var answer struct{ Token string }
	w := g.send("enter", g.ticket, "")
	if err := json.Unmarshal(w.Body.Bytes(), &answer); err != nil || answer.Token == "" || w.Header().Get("Set-Cookie") != "" {
		t.Fatalf("status %d, %v", w.Code, err)
	}
	return answer.Token
}

func TestOnlyThePageIsAnswered(t *testing.T) {
	g := newGuarded()
	token := g.enter(t)
	header := func(name, value string) func(*http.Request) {
		return func(r *http.Request) { r.Header.Set(name, value) }
	}
	for name, c := range map[string]struct {
		change func(*http.Request)
		want   int
	}{
		"a foreign name":         {func(r *http.Request) { r.Host = "rebound.example:7480" }, 421},
		"another port as host":   {func(r *http.Request) { r.Host = "127.0.0.1:7481" }, 421},
		"a foreign origin":       {header("Origin", "http://site.example"), 403},
		"a page on another port": {header("Origin", "http://127.0.0.1:74801"), 403},
		"a hidden origin":        {header("Origin", "null"), 403},
		"no origin":              {func(r *http.Request) { r.Header.Del("Origin") }, 403},
		"a link":                 {func(r *http.Request) { r.Method = http.MethodGet }, 405},
		"a preflight":            {func(r *http.Request) { r.Method = http.MethodOptions }, 405},
		"no secret":              {func(r *http.Request) { r.Header.Del("Authorization") }, 401},
		"a part of the token":    {header("Authorization", "Bearer "+token[:len(token)-1]), 401},
	} {
		for endpoint, secret := range map[string]string{"act": token, "enter": g.ticket} {
			w := g.send(endpoint, secret, "{}", c.change)
			if w.Code != c.want || g.reached > 0 || len(g.printed) > 1 || w.Header().Get("Access-Control-Allow-Origin") != "" {
				t.Errorf("%s, at %s: status %d, want %d; reached %d times", name, endpoint, w.Code, c.want, g.reached)
			}
		}
	}
	if w := g.send("act", g.ticket, "{}"); w.Code != 401 {
		t.Errorf("a ticket as a token: status %d", w.Code)
	}
	if w := g.send("v1/key/sign", token, "{}"); w.Code != 404 {
		t.Errorf("a route of the nodes: status %d", w.Code)
	}
	if w := g.send("act", token, "{}"); w.Code != 200 || g.reached != 1 {
		t.Errorf("the page itself: status %d", w.Code)
	}
}

func TestAnAddressWorksOnce(t *testing.T) {
	g := newGuarded()
	ticket := g.ticket
	first := g.enter(t)
	if w := g.send("enter", ticket, ""); w.Code != 401 {
		t.Fatalf("the second time: status %d", w.Code)
	}
	if !slices.Equal(g.printed, []string{"http://" + testHost + "/#secret=" + g.ticket}) {
		t.Fatal("the next address was not printed")
	}
	for range maxTabs - 1 {
		g.enter(t)
	}
	if !g.isValidToken(first) {
		t.Error("the first tab has lost its access too early")
	}
	if last := g.enter(t); g.isValidToken(first) || !g.isValidToken(last) {
		t.Error("the newest tab has not taken the place of the oldest")
	}
}

func TestOnlyLoopback(t *testing.T) {
	for text, ok := range map[string]bool{
		"127.0.0.1:0": true, "[::1]:7480": true,
		"0.0.0.0:7480": false, "[::]:7480": false, ":7480": false, "192.0.2.1:7480": false, "localhost:7480": false, "127.0.0.1": false,
	} {
		if _, err := parseLoopback(text); (err == nil) != ok {
			t.Errorf("%s: %v", text, err)
		}
	}
}

func TestErrorsKeepTheirHint(t *testing.T) {
	g := newGuarded()
	w := g.send("act", g.enter(t), `{"key":"refused"}`)
	if got := strings.TrimSpace(w.Body.String()); w.Code != 422 || got != `{"message":"it waits  for approvals","hint":"ask bob"}` {
		t.Errorf("status %d: %s", w.Code, got)
	}
}

func TestWrongBodiesAreRefused(t *testing.T) {
	g := newGuarded()
	token := g.enter(t)
	for _, body := range []string{"", "{", `{"other":1}`, `{}{}`, `{"key":"` + strings.Repeat("k", maxRequestSize) + `"}`} {
		if w := g.send("act", token, body); w.Code != 422 || g.reached > 0 {
			t.Errorf("%.20s: status %d", body, w.Code)
		}
	}
}

// Every file is served under the content policy, names no other host and turns no text into markup.
func TestFilesOfThePage(t *testing.T) {
	g := newGuarded()
	forbidden := regexp.MustCompile(`innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\(|https?://`)
	files, err := fs.Glob(static, "static/*")
	if err != nil || len(files) == 0 {
		t.Fatal(err)
	}
	for _, file := range files {
		w := httptest.NewRecorder()
		g.serve.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "http://"+testHost+"/"+path.Base(file), nil))
		policy := w.Header().Get("Content-Security-Policy")
		if w.Code != 200 || w.Header().Get("Content-Type") == "" || w.Header().Get("Referrer-Policy") != "no-referrer" ||
			!strings.Contains(policy, "default-src 'none'") || !strings.Contains(policy, "frame-ancestors 'none'") || strings.Contains(policy, "unsafe") {
			t.Errorf("%s: status %d, %v", file, w.Code, w.Header())
		}
		if found := forbidden.FindString(strings.ReplaceAll(w.Body.String(), "http://www.w3.org/2000/svg", "")); found != "" {
			t.Errorf("%s has %s", file, found)
		}
	}
}

// FuzzRequests: no request reaches an endpoint without the token, and every refusal is JSON.
func FuzzRequests(f *testing.F) {
	f.Add("/api/act", "", `{"key":"k"}`, true)
	f.Add("/api/enter", "Bearer ", "", false)
	f.Add("/../guard.go", "", "", false)
	f.Fuzz(func(t *testing.T, path, authorization, body string, entered bool) {
		g := newGuarded()
		w := g.send("", g.enter(t), body, func(r *http.Request) {
			if r.URL.Path = path; !entered {
				r.Header.Set("Authorization", authorization)
			}
		})
		if !entered && (g.reached > 0 || w.Code == 200) || !json.Valid(w.Body.Bytes()) {
			t.Fatalf("status %d: %s", w.Code, w.Body)
		}
	})
}
