package clients

import (
	"context"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	vaultapi "github.com/hashicorp/vault/api"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/transit"
)

func goClient(ctx context.Context, s *site, through *counter) {
	credentials := map[string]any{"role": "app", "jwt": s.secret}
	if s.method == "approle" {
		credentials = map[string]any{"role_id": "app", "secret_id": s.secret}
	}
	watchAndUse(ctx, through, s.method, credentials, time.Second)
}

// clientThrough returns a client that opens no connection itself, and repeats no request.
func clientThrough(c *counter, token string) *vaultapi.Client {
	client, err := vaultapi.NewClient(&vaultapi.Config{Address: "http://127.0.0.1", HttpClient: &http.Client{Transport: c}})
	if err != nil {
		panic(err)
	}
	client.SetToken(token)
	return client
}

// watchAndUse logs in whenever the LifetimeWatcher returns, as HashiCorp's example does.
func watchAndUse(ctx context.Context, through *counter, method string, credentials map[string]any, every time.Duration) {
	client := clientThrough(through, "permanent")
	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() {
		for pause(ctx, every) {
			client.Logical().Write("db/random", nil)
		}
	})
	for ctx.Err() == nil && through.logins.Load() < 100 { // a loop without a pause would stop the virtual clock
		secret, err := client.Logical().Write("auth/"+method+"/login", credentials)
		if err != nil {
			return
		}
		client.SetToken(secret.Auth.ClientToken)
		if !secret.Auth.Renewable {
			continue
		}
		watcher, _ := client.NewLifetimeWatcher(&vaultapi.LifetimeWatcherInput{Secret: secret}) // fails only for nil
		running.Go(watcher.Start)
		select {
		case <-watcher.DoneCh():
		case <-ctx.Done():
			watcher.Stop()
		}
	}
}

// oneToken stands in for a cluster, whose heartbeats would make a year take hours.
type oneToken struct {
	transit.Host
	transit.Custodian
	ends time.Time
}

func (h oneToken) Authenticate(*http.Request, string) (transit.Identity, error) {
	return transit.Identity{Client: "app", Ends: h.ends, Custodian: h}, nil
}

func (oneToken) Random(_ context.Context, n int) ([]byte, error) { return make([]byte, n), nil }

func TestSessionsOfAYear(t *testing.T) {
	const day, year = 24 * time.Hour, 365 * 24 * time.Hour
	synctest.Test(t, func(t *testing.T) {
		observe := func(name string, h http.Handler, logins int64) {
			counted := countAt(h)
			ctx, cancel := context.WithTimeout(t.Context(), year)
			defer cancel()
			watchAndUse(ctx, counted, "approle", map[string]any{"role_id": "app", "secret_id": "token"}, day)
			counted.atMost(t, name, logins, 50, 0)
		}
		observe("at the agent", transit.New(transit.Config{Custodian: oneToken{}, Token: "permanent"}), 1)
		observe("without an end", transit.NewShared(oneToken{}), 1)
		observe("up to its last second", transit.NewShared(oneToken{ends: time.Now().Add(year)}), 20)
	})
}

// longSessions issues sessions of 32 days. The first ends early, as if its node were removed.
type longSessions struct {
	oneToken
	removal time.Time
}

const firstSession = api.SessionPrefix + "first"

func (h longSessions) Authenticate(r *http.Request, token string) (transit.Identity, error) {
	if token == firstSession && time.Now().After(h.removal) {
		return transit.Identity{}, &api.Error{Code: api.CodeForbidden, Message: "its node was removed"}
	}
	return h.oneToken.Authenticate(r, token)
}

func (h longSessions) Login(*http.Request, string, string) (string, transit.Identity, error) {
	token := firstSession
	if time.Now().After(h.removal) {
		token = api.SessionPrefix + "second"
	}
	return token, transit.Identity{Client: "app", Ends: h.ends}, nil
}

func (longSessions) Refused(*http.Request, transit.Refusal) {}

func TestSessionsOfAMonthThatEndEarly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		host := longSessions{oneToken{ends: time.Now().AddDate(0, 0, 32)}, time.Now().Add(time.Hour)}
		counted := countAt(transit.NewShared(host))
		ctx, cancel := context.WithTimeout(t.Context(), 24*time.Hour)
		defer cancel()
		watchAndUse(ctx, counted, "jwt", map[string]any{"role": "app", "jwt": "jwt"}, time.Minute)
		counted.atMost(t, "a request each minute", 2, 400, 15)
	})
}

func countAt(h http.Handler) *counter {
	return &counter{next: func(r *http.Request) (*http.Response, error) {
		w := httptest.NewRecorder()
		h.ServeHTTP(w, r)
		response := w.Result()
		response.Request = r
		return response, nil
	}}
}
