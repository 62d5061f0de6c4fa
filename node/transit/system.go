package transit

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// This file declares the endpoints below sys/ and auth/ of an agent, the process that serves Vault's API on a client's
// machine. It also implements the health checks, which nodes serve too.
//
// Each endpoint consists of a method, a path pattern, a handler and the table of its request fields, or nil if it has
// none. The handler reads a "supported" field and ignores a "noEffect" field. With lenient(condition), an invalid value
// causes only a warning if the condition holds.

// version is the Vault version that the handler reports. Terraform's provider uses it to detect supported features.
const version = "1.15.0+keycustodian"

// These are the reasons given for refusing unsupported operations and fields.
const (
	noRoles    = "the agent has no token roles; pass the limits directly to auth/token/create"
	noPolicies = "the agent supports only the policies root and default; to restrict access, " +
		"run another agent whose client has fewer permissions"
	noWrapping = "the agent has no response wrapping"
	onlyLocal  = "the agent accepts only requests from this machine"
)

var (
	tokenField     = fieldTable{"token": supported(asText)}
	accessorField  = fieldTable{"accessor": supported(asText)}
	incrementField = fieldTable{"increment": supported(asLifetime)}
	// ownTokenField is for endpoints that act on the caller's own token. Vault documents the field as unused there.
	ownTokenField = fieldTable{"token": noEffect(asText)}
)

// statusEndpoints lists the status endpoints other than sys/health. They require no token.
var statusEndpoints = []endpoint{
	{opRead, "sys/seal-status", sealStatus, nil},
	{opRead, "sys/init", staticResponse(map[string]any{"initialized": true}), nil},
	{opRead, "sys/leader", staticResponse(map[string]any{"ha_enabled": false}), nil},
}

// commonEndpoints lists the remaining endpoints below sys/ that agents and nodes share.
var commonEndpoints = []endpoint{
	{opWrite, "sys/tools/random", randomBytes, randomFields},
	{opWrite, "sys/tools/random/{bytes}", randomBytes, randomFields},
	{opWrite, "sys/tools/random/{source}", randomBytes, randomFields},
	{opWrite, "sys/tools/random/{source}/{bytes}", randomBytes, randomFields},
	{opWrite, "sys/tools/hash", hash, hashFields},
	{opWrite, "sys/tools/hash/{hash}", hash, hashFields},

	{opRead, "sys/mounts", listMounts, nil},
	{opRead, "sys/mounts/{any}", readMount, nil},
	{opRead, "sys/mounts/{any}/tune", readTuning, nil},
	{opRead, "sys/internal/ui/mounts", listMountsForUI, nil},
	{opRead, "sys/internal/ui/mounts/{any}", mountOfPath, nil},
}

// agentEndpoints lists all of an agent's endpoints below sys/ and auth/.
//
// The argument of lookup, renew and revoke selects the token to act on: the caller's own, or one that the request
// identifies by its value or by its accessor (a non-secret ID). The condition forOwner holds for the agent's owner,
// who uses the agent's permanent token or its socket instead of an issued token.
var agentEndpoints = slices.Concat(statusEndpoints, commonEndpoints, []endpoint{
	{opRead, "sys/health", health, healthFields},
	{opWrite, "sys/mounts/{any}", enableMount, mountFields},
	{opDelete, "sys/mounts/{any}", disableMount, nil},
	{opWrite, "sys/mounts/{any}/tune", tuneMount, tuneFields},

	{opWrite, "auth/token/create", createToken, tokenFields},
	{opWrite, "auth/token/create-orphan", createToken, tokenFields},
	{opWrite, "auth/{any}/login", login, nil},
	{opWrite, "auth/{any}/login/{any}", login, nil},
	{opRead, "auth/token/lookup-self", lookup(self), ownTokenField},
	{opWrite, "auth/token/lookup-self", lookup(self), ownTokenField},
	{opRead, "auth/token/lookup", lookup(byTokenOrSelf), tokenField},
	{opWrite, "auth/token/lookup", lookup(byTokenOrSelf), tokenField},
	{opWrite, "auth/token/lookup-accessor", lookup(byAccessor), accessorField},
	{opWrite, "auth/token/renew-self", renew(self),
		ownTokenField.with(fieldTable{"increment": incrementField["increment"].lenient(forOwner)})},
	{opWrite, "auth/token/renew", renew(byToken), tokenField.with(incrementField)},
	{opWrite, "auth/token/renew-accessor", renew(byAccessor), accessorField.with(incrementField)},
	{opWrite, "auth/token/revoke-self", revokeSelf, nil},
	{opWrite, "auth/token/revoke", revoke(byToken), tokenField},
	{opWrite, "auth/token/revoke-accessor", revoke(byAccessor), accessorField},
	{opWrite, "auth/token/revoke-orphan", revokeOrphan, tokenField},
	{opList, "auth/token/accessors", listAccessors, nil},
	{opWrite, "auth/token/tidy", tidy, nil},
	{opList, "auth/token/roles", notFound, nil},
	{opRead, "auth/token/roles/{any}", notFound, nil},

	{opWrite, "auth/token/create/{any}", notSupported("roles: " + noRoles), nil},
	{opWrite, "auth/token/roles/{any}", notSupported("roles: " + noRoles), nil},
	{opWrite, "sys/policy/{any}", notSupported("policies: " + noPolicies), nil},
	{opWrite, "sys/policies/acl/{any}", notSupported("policies: " + noPolicies), nil},
	{opWrite, "sys/auth/{any}", notSupported(
		"auth methods: the agent authenticates callers only by its socket and its tokens"), nil},
	{opWrite, "sys/wrapping/{any}", notSupported("wrapping: " + noWrapping), nil},
	{opWrite, "sys/remount", notSupported(
		"remount: the mount path is part of each key's name, and keys cannot be renamed"), nil},
	{opWrite, "sys/seal", notSupported("seal: " + hints.For(cause.TransitSeal)), nil},
})

// joinMountPath joins the segments of MOUNT in sys/mounts/MOUNT, sys/mounts/MOUNT/tune and
// sys/internal/ui/mounts/MOUNT, so that a mount with slashes matches one variable.
func joinMountPath(path []string) []string {
	for _, prefix := range [][]string{{"sys", "mounts"}, {"sys", "internal", "ui", "mounts"}} {
		start, end := len(prefix), len(path) // MOUNT is path[start:end]
		if end <= start || !slices.Equal(path[:start], prefix) {
			continue
		}
		isSysMounts := prefix[1] == "mounts"
		hasTuneSuffix := end > start+1 && path[end-1] == "tune" // a lone "tune" is the name of a mount
		if isSysMounts && hasTuneSuffix {
			end--
		}
		return slices.Concat(prefix, []string{strings.Join(path[start:end], "/")}, path[end:])
	}
	return path
}

// notSupported returns an operation that refuses every request with the given reason.
func notSupported(why string) operation {
	return func(*server, context.Context, *request) (*response, error) {
		return nil, invalid("not supported: %s", why)
	}
}

// isSealed reports whether the cluster is unable to serve a key lookup, which the agent presents as a sealed Vault.
// The key's name is arbitrary: "not found" and "permission denied" also show that the cluster is available.
func (s *server) isSealed(ctx context.Context) bool {
	_, err := s.custodian.Key(ctx, "sys/health")
	return err != nil && translate(err).status >= http.StatusInternalServerError
}

// probe caches the result of [server.isSealed] for cacheTTL, so that anonymous callers cannot flood the cluster.
type probe struct {
	mu        sync.Mutex
	checkedAt time.Time
	sealed    bool
}

// probeTimeout limits the duration of the request that refreshes a probe.
const probeTimeout = 5 * time.Second

// health returns the state that the status endpoints report. A node reports its own state, whereas an agent probes the
// cluster.
func (s *server) health(ctx context.Context, q *request) Health {
	if s.host != nil { // at a node
		return s.host.Health()
	}
	if !q.caller.anonymous {
		sealed := s.isSealed(ctx)
		return Health{Sealed: sealed, Ready: !sealed}
	}

	s.probe.mu.Lock()
	defer s.probe.mu.Unlock()
	if time.Since(s.probe.checkedAt) >= cacheTTL {
		// Other callers share the result, so this caller's cancellation must not affect it.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), probeTimeout)
		defer cancel()
		s.probe.sealed = s.isSealed(ctx)
		s.probe.checkedAt = time.Now()
	}
	return Health{Sealed: s.probe.sealed, Ready: !s.probe.sealed}
}

// describe returns the combined response fields of sys/health and sys/seal-status. The constant values imitate a
// single, initialised Vault server.
func (h Health) describe() map[string]any {
	return map[string]any{
		"type": "keycustodian", "initialized": true, "sealed": h.Sealed, "standby": false, "performance_standby": false,
		"t": 1, "n": 1, "progress": 0, "nonce": "", "version": version, "build_date": "", "migration": false,
		"recovery_seal": false, "cluster_name": "keycustodian", "cluster_id": "keycustodian", "storage_type": "raft",
		"server_time_utc": time.Now().Unix(),
		"commit_date":     "", "replication_dr_mode": "disabled", "replication_performance_mode": "disabled",
	}
}

// healthFields lists the query parameters of sys/health. An invalid activecode or sealedcode causes only a warning.
var healthFields = fieldTable{
	"activecode": supported(asStatus).withDefault(http.StatusOK).lenient(anywhere),
	"sealedcode": supported(asStatus).withDefault(http.StatusServiceUnavailable).lenient(anywhere),
	// The handler always reports itself as initialised, and never as a standby or a replica.
	"uninitcode": noEffect(asStatus), "standbycode": noEffect(asStatus), "standbyok": noEffect(asFlag),
	"perfstandbyok": noEffect(asFlag), "performancestandbycode": noEffect(asStatus),
	"drsecondarycode": noEffect(asStatus),
}

// asStatus decodes a final (not 1xx) HTTP status code.
func asStatus(raw any) (any, error) {
	value, err := asNumber(raw)
	if status, _ := value.(int); err != nil || status < 200 || status > 599 {
		return nil, errors.New("must be an HTTP status from 200 to 599")
	}
	return value, nil
}

// health handles sys/health. As in Vault, the caller can choose the HTTP status of each outcome.
func health(s *server, ctx context.Context, q *request) (*response, error) {
	h := s.health(ctx, q)
	state := h.describe()
	if s.host != nil { // at a node
		state["ready"], state["quorum"] = h.Ready, h.Quorum
	}
	if len(q.warnings) > 0 { // this response has no envelope to carry the warnings
		state["warnings"] = q.warnings
	}
	// Only a node accepts ?quorum=true; see nodeAnonymousEndpoints.
	missesRequiredQuorum := q.fields.flag("quorum") && !h.Quorum
	if h.Sealed || !h.Ready || missesRequiredQuorum {
		return &response{status: q.fields.number("sealedcode"), body: state}, nil
	}
	return &response{status: q.fields.number("activecode"), body: state}, nil
}

func sealStatus(s *server, ctx context.Context, q *request) (*response, error) {
	return &response{body: s.health(ctx, q).describe()}, nil
}

// staticResponse returns an operation that responds to every request with body.
func staticResponse(body map[string]any) operation {
	return func(*server, context.Context, *request) (*response, error) { return &response{body: body}, nil }
}

// notFound responds to a request to read or list objects that an agent never has, such as token roles.
func notFound(*server, context.Context, *request) (*response, error) { return nil, errEmptyNotFound }
