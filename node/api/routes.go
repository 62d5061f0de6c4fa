package api

import "net/http"

const (
	get  = http.MethodGet
	post = http.MethodPost
)

// Routes returns the table of all routes.
//
// No path has a variable segment, because key names contain "/" and proxies disagree about "%2F". There is no PUT,
// PATCH or DELETE, because a deletion has a body and every change has the same headers. Callers long-poll a ceremony
// instead of opening a stream, because such a request has a bounded duration and survives a change of leader.
func Routes() []Route {
	var all []Route
	for _, part := range [][]Route{
		healthRoutes(), clusterRoutes(), peopleRoutes(), deviceRoutes(), ceremonyRoutes(),
		keyRoutes(), ruleRoutes(), keyOperationRoutes(), planRoutes(), setupRoutes(), restoreSwitchRoutes(),
		restoreEvidenceRoutes(),
	} {
		all = append(all, part...)
	}
	return all
}

// These functions return the sets of roles that several routes share. Each returns a new slice, so a route
// can append to it.
func userAndReaderRoles() []Who { return []Who{Operator, User, Auditor, Socket} }
func readerRoles() []Who        { return []Who{Operator, Auditor, Socket} }
func operatorRoles() []Who      { return []Who{Operator} }
func userRoles() []Who          { return []Who{Operator, User} }
func keyListerRoles() []Who     { return []Who{Operator, User, Auditor, Approver} }
func socketOnly() []Who         { return []Who{Socket} }

// The names of the routes for health, the OpenAPI document, metrics, profiles and the caller's identity.
const (
	HealthAlive = "health.alive"
	HealthReady = "health.ready"
	HealthState = "health.state"
	OpenAPI     = "openapi"
	Metrics     = "metrics"
	NodeProfile = "node.profile"
	WhoAmI      = "whoami"
)

func healthRoutes() []Route {
	anyone := []Who{Anyone}
	return []Route{
		{Name: HealthAlive, Method: get, Path: "/health/alive", Who: anyone, Response: Health{},
			Doc: "Returns 200 while the process is running, even if the node is sealed."},
		{Name: HealthReady, Method: get, Path: "/health/ready", Who: anyone, Response: Health{},
			Doc: "Returns 200 if the node can perform key operations, and otherwise 503 with the same body."},
		{Name: HealthState, Method: get, Path: "/health/state", Who: anyone, Response: Health{},
			Doc: "Returns the node's state, always with status 200."},
		{Name: OpenAPI, Method: get, Path: "/openapi.json", Who: anyone,
			Doc: "Returns this document."},
		{Name: Metrics, Method: get, Path: "/metrics", Who: readerRoles(),
			Doc: "Returns metrics in the Prometheus text format."},
		{Name: NodeProfile, Method: post, Path: "/v1/node/profile", Who: socketOnly(),
			Request: ProfileRequest{}, Response: Profile{},
			Doing: "collecting the profile",
			Doc:   "Collects a CPU or goroutine profile of the node's process, even if the node is sealed."},
		{Name: WhoAmI, Method: get, Path: "/v1/whoami", Who: append(userAndReaderRoles(), Approver, Fetcher),
			Response: Identity{}, Doing: "looking up your identity",
			Doc: "Returns the caller's identity and permissions."},
	}
}
