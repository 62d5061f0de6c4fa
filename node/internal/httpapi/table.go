package httpapi

import (
	"context"
	"maps"
	"net/http"

	"github.com/keycustodian/keycustodian/node/api"
)

// Endpoints returns the endpoint of each route, by the route's name.
func Endpoints() map[string]endpoint {
	all := map[string]endpoint{}
	for _, part := range []map[string]endpoint{
		healthEndpoints(), clusterEndpoints(), peopleEndpoints(), deviceEndpoints(), ceremonyEndpoints(), keyEndpoints(), useEndpoints(), ruleEndpoints(),
	} {
		maps.Copy(all, part)
	}
	return all
}

func healthEndpoints() map[string]endpoint {
	health := look(func(_ context.Context, a *request) (api.Health, error) { return a.server.Health(), nil })
	return map[string]endpoint{
		api.HealthAlive: health, api.HealthReady: health, api.HealthState: health,
		api.OpenAPI: content(func(_ context.Context, w http.ResponseWriter, a *request) error {
			a.server.heads(w, a.ageOf())
			w.Header().Set("Content-Type", api.TypeJSON)
			w.Write(api.Document())
			return nil
		}),
		api.Metrics: content(func(_ context.Context, w http.ResponseWriter, a *request) error {
			a.server.heads(w, a.ageOf())
			a.server.Metrics.serve.ServeHTTP(w, a.http)
			return nil
		}),
		api.WhoAmI: look(func(ctx context.Context, a *request) (api.Identity, error) {
			_ = a.lookAtAny(ctx) // the socket is answered outside a cluster too
			return whoAmI(a), nil
		}),
	}
}
