package httpapi

import (
	"context"
	"maps"
	"net/http"

	"github.com/keycustodian/keycustodian/node/api"
)

// Endpoints returns the endpoints of all routes, keyed by route name.
func Endpoints() map[string]endpoint {
	all := map[string]endpoint{}
	for _, part := range []map[string]endpoint{
		healthEndpoints(), clusterEndpoints(), accessEndpoints(), deviceEndpoints(), ceremonyEndpoints(),
		keyEndpoints(), operationEndpoints(), ruleEndpoints(),
		planEndpoints(), setupEndpoints(), restoreEvidenceEndpoints(), restoreSwitchEndpoints(),
	} {
		maps.Copy(all, part)
	}
	return all
}

func healthEndpoints() map[string]endpoint {
	health := withoutBody(func(_ context.Context, r *request) (api.Health, error) { return r.server.Health(), nil })
	return map[string]endpoint{
		api.HealthAlive: health, api.HealthReady: health, api.HealthState: health,
		api.OpenAPI: withRawResponse(func(_ context.Context, w http.ResponseWriter, r *request) error {
			r.server.setNodeHeaders(w, r.stateAge())
			w.Header().Set("Content-Type", api.TypeJSON)
			w.Write(api.Document())
			return nil
		}),
		api.Metrics: withRawResponse(func(_ context.Context, w http.ResponseWriter, r *request) error {
			r.server.setNodeHeaders(w, r.stateAge())
			r.server.Metrics.handler.ServeHTTP(w, r.http)
			return nil
		}),
		api.NodeProfile: withBody(takeProfile),
		api.WhoAmI: withoutBody(func(ctx context.Context, r *request) (api.Identity, error) {
			_ = r.refreshAnyView(ctx) // the route must also work on the socket of a node without a cluster
			return whoAmI(r), nil
		}),
	}
}
