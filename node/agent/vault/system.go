package vault

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"
)

// version is the version of Vault whose API this is. Terraform's provider finds out by it
// what the server supports.
const version = "1.15.0+keycustodian"

// Why an operation or a field of Vault's is refused.
const (
	noRoles    = "the agent has no token roles; give the limits to auth/token/create"
	noPolicies = "the agent has no policies but root and default; for fewer rights, run another agent whose client has only those"
	noWrapping = "the agent has no response wrapping"
	onlyLocal  = "every request comes from this machine"
)

var (
	tokenField     = fieldTable{"token": supported(asText)}
	accessorField  = fieldTable{"accessor": supported(asText)}
	incrementField = fieldTable{"increment": supported(asLifetime)}
	// ownTokenField is for paths about the caller's token. Vault documents the field as unused there.
	ownTokenField = fieldTable{"token": noEffect(asText)}
)

// statusEndpoints has the paths beside sys/health that need no token.
var statusEndpoints = []endpoint{
	{opRead, "sys/seal-status", sealStatus, nil},
	{opRead, "sys/init", staticResponse(map[string]any{"initialized": true}), nil},
	{opRead, "sys/leader", staticResponse(map[string]any{"ha_enabled": false}), nil},
}

// commonEndpoints has the paths that belong to no mount, and are the same in an agent and at a node.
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

// agentEndpoints has all paths of an agent that belong to no mount.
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
	{opWrite, "auth/token/renew-self", renew(self), ownTokenField.with(fieldTable{"increment": incrementField["increment"].lenient(forOwner)})},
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
	{opWrite, "sys/auth/{any}", notSupported("auth methods: the agent admits by its socket and by its tokens"), nil},
	{opWrite, "sys/wrapping/{any}", notSupported("wrapping: " + noWrapping), nil},
	{opWrite, "sys/remount", notSupported("remount: the path is the beginning of the names of its keys, and a key's name never changes"), nil},
	{opWrite, "sys/seal", notSupported("seal: stop the agent, or use nodectl key disable"), nil},
})

// joinMountPath makes one segment of the path of a mount, which may have slashes.
func joinMountPath(path []string) []string {
	for _, start := range [][]string{{"sys", "mounts"}, {"sys", "internal", "ui", "mounts"}} {
		n, end := len(start), len(path)
		if end <= n || !slices.Equal(path[:n], start) {
			continue
		}
		if start[1] == "mounts" && end > n+1 && path[end-1] == "tune" {
			end--
		}
		return slices.Concat(start, []string{strings.Join(path[n:end], "/")}, path[end:])
	}
	return path
}

// notSupported refuses an operation that Vault has and custodians do not.
func notSupported(why string) operation {
	return func(*server, context.Context, *request) (*response, error) {
		return nil, invalid("not supported: %s", why)
	}
}

// isSealed reports whether the custodians cannot answer a question about a key. The key need
// not exist or be visible to the client.
func (s *server) isSealed(ctx context.Context) bool {
	_, err := s.custodian.Key(ctx, "sys/health")
	return err != nil && translate(err).status >= http.StatusInternalServerError
}

// probe is the last result of sealed for callers without a token, who must not cause a request to the cluster each.
type probe struct {
	mu     sync.Mutex
	at     time.Time
	sealed bool
}

// probeTimeout is how long such a request to the cluster may take. Its result holds for cacheTTL.
const probeTimeout = 5 * time.Second

func (s *server) health(ctx context.Context, q *request) Health {
	if s.host != nil {
		return s.host.Health()
	}
	if !q.caller.anonymous {
		sealed := s.isSealed(ctx)
		return Health{Sealed: sealed, Ready: !sealed}
	}
	s.probe.mu.Lock()
	defer s.probe.mu.Unlock()
	if time.Since(s.probe.at) >= cacheTTL {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), probeTimeout) // other callers get the result too
		defer cancel()
		s.probe.sealed, s.probe.at = s.isSealed(ctx), time.Now()
	}
	return Health{Sealed: s.probe.sealed, Ready: !s.probe.sealed}
}

func (h Health) describe() map[string]any {
	return map[string]any{
		"type": "keycustodian", "initialized": true, "sealed": h.Sealed, "standby": false, "performance_standby": false,
		"t": 1, "n": 1, "progress": 0, "nonce": "", "version": version, "build_date": "", "migration": false, "recovery_seal": false,
		"cluster_name": "keycustodian", "cluster_id": "keycustodian", "storage_type": "raft", "server_time_utc": time.Now().Unix(),
		"commit_date": "", "replication_dr_mode": "disabled", "replication_performance_mode": "disabled",
	}
}

var healthFields = fieldTable{
	"activecode": supported(asStatus).withDefault(http.StatusOK).lenient(anywhere),
	"sealedcode": supported(asStatus).withDefault(http.StatusServiceUnavailable).lenient(anywhere),
	// The agent is always initialized, and is no standby and no replica.
	"uninitcode": noEffect(asStatus), "standbycode": noEffect(asStatus), "standbyok": noEffect(asFlag),
	"perfstandbyok": noEffect(asFlag), "performancestandbycode": noEffect(asStatus), "drsecondarycode": noEffect(asStatus),
}

// asStatus is an HTTP status that ends a request.
func asStatus(raw any) (any, error) {
	value, err := asNumber(raw)
	if status, _ := value.(int); err != nil || status < 200 || status > 599 {
		return nil, errors.New("want an HTTP status from 200 to 599")
	}
	return value, nil
}

func health(s *server, ctx context.Context, q *request) (*response, error) {
	h := s.health(ctx, q)
	state := h.describe()
	if s.host != nil {
		state["ready"], state["quorum"] = h.Ready, h.Quorum
	}
	if len(q.warnings) > 0 { // this answer has no envelope
		state["warnings"] = q.warnings
	}
	if h.Sealed || !h.Ready || q.fields.flag("quorum") && !h.Quorum {
		return &response{status: q.fields.number("sealedcode"), body: state}, nil
	}
	return &response{status: q.fields.number("activecode"), body: state}, nil
}

func sealStatus(s *server, ctx context.Context, q *request) (*response, error) {
	return &response{body: s.health(ctx, q).describe()}, nil
}

// staticResponse answers every request with the same body.
func staticResponse(body map[string]any) operation {
	return func(*server, context.Context, *request) (*response, error) { return &response{body: body}, nil }
}

// notFound answers a request to list something of which the agent has none.
func notFound(*server, context.Context, *request) (*response, error) { return nil, errEmptyNotFound }
