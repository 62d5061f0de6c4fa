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

// ofStatus has the paths beside sys/health that need no token.
var ofStatus = []endpoint{
	{reads, "sys/seal-status", sealStatus, nil},
	{reads, "sys/init", always(map[string]any{"initialized": true}), nil},
	{reads, "sys/leader", always(map[string]any{"ha_enabled": false}), nil},
}

// ofBoth has the paths that belong to no mount, and are the same in an agent and at a node.
var ofBoth = []endpoint{
	{writes, "sys/tools/random", randomBytes, randomFields},
	{writes, "sys/tools/random/{bytes}", randomBytes, randomFields},
	{writes, "sys/tools/random/{source}", randomBytes, randomFields},
	{writes, "sys/tools/random/{source}/{bytes}", randomBytes, randomFields},
	{writes, "sys/tools/hash", hash, hashFields},
	{writes, "sys/tools/hash/{hash}", hash, hashFields},

	{reads, "sys/mounts", listMounts, nil},
	{reads, "sys/mounts/{any}", readMount, nil},
	{reads, "sys/mounts/{any}/tune", readTuning, nil},
	{reads, "sys/internal/ui/mounts", listMountsForUI, nil},
	{reads, "sys/internal/ui/mounts/{any}", mountOfPath, nil},
}

// ofAgent has all paths of an agent that belong to no mount.
var ofAgent = slices.Concat(ofStatus, ofBoth, []endpoint{
	{reads, "sys/health", health, healthFields},
	{writes, "sys/mounts/{any}", enableMount, mountFields},
	{deletes, "sys/mounts/{any}", disableMount, nil},
	{writes, "sys/mounts/{any}/tune", tuneMount, tuneFields},

	{writes, "auth/token/create", createToken, tokenFields},
	{writes, "auth/token/create-orphan", createToken, tokenFields},
	{writes, "auth/{any}/login", login, nil},
	{writes, "auth/{any}/login/{any}", login, nil},
	{reads, "auth/token/lookup-self", lookup(self), ownTokenField},
	{writes, "auth/token/lookup-self", lookup(self), ownTokenField},
	{reads, "auth/token/lookup", lookup(byTokenOrSelf), tokenField},
	{writes, "auth/token/lookup", lookup(byTokenOrSelf), tokenField},
	{writes, "auth/token/lookup-accessor", lookup(byAccessor), accessorField},
	{writes, "auth/token/renew-self", renew(self), ownTokenField.with(fieldTable{"increment": incrementField["increment"].lenient(forOwner)})},
	{writes, "auth/token/renew", renew(byToken), tokenField.with(incrementField)},
	{writes, "auth/token/renew-accessor", renew(byAccessor), accessorField.with(incrementField)},
	{writes, "auth/token/revoke-self", logOut, nil},
	{writes, "auth/token/revoke", revoke(byToken), tokenField},
	{writes, "auth/token/revoke-accessor", revoke(byAccessor), accessorField},
	{writes, "auth/token/revoke-orphan", revokeOrphan, tokenField},
	{lists, "auth/token/accessors", listAccessors, nil},
	{writes, "auth/token/tidy", tidy, nil},
	{lists, "auth/token/roles", none, nil},
	{reads, "auth/token/roles/{any}", none, nil},

	{writes, "auth/token/create/{any}", never("roles: " + noRoles), nil},
	{writes, "auth/token/roles/{any}", never("roles: " + noRoles), nil},
	{writes, "sys/policy/{any}", never("policies: " + noPolicies), nil},
	{writes, "sys/policies/acl/{any}", never("policies: " + noPolicies), nil},
	{writes, "sys/auth/{any}", never("auth methods: the agent admits by its socket and by its tokens"), nil},
	{writes, "sys/wrapping/{any}", never("wrapping: " + noWrapping), nil},
	{writes, "sys/remount", never("remount: the path is the beginning of the names of its keys, and a key's name never changes"), nil},
	{writes, "sys/seal", never("seal: stop the agent, or use nodectl key disable"), nil},
})

// joinRest makes one segment of the path of a mount, which may have slashes.
func joinRest(path []string) []string {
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

// never refuses an operation that Vault has and custodians do not.
func never(why string) operation {
	return func(*server, context.Context, *request) (*response, error) {
		return nil, invalid("not supported: %s", why)
	}
}

// sealed reports whether the custodians cannot answer a question about a key. The key need
// not exist or be visible to the client.
func (s *server) sealed(ctx context.Context) bool {
	_, err := s.custodian.Key(ctx, "sys/health")
	return err != nil && translate(err).status >= http.StatusInternalServerError
}

// probe is the last result of sealed for callers without a token, who must not cause a request to the cluster each.
type probe struct {
	mu     sync.Mutex
	at     time.Time
	sealed bool
}

// probeTime is how long such a request to the cluster may take. Its result holds for cacheTTL.
const probeTime = 5 * time.Second

func (s *server) health(ctx context.Context, q *request) Health {
	if s.host != nil {
		return s.host.Health()
	}
	if !q.caller.anonymous {
		sealed := s.sealed(ctx)
		return Health{Sealed: sealed, Ready: !sealed}
	}
	s.probe.mu.Lock()
	defer s.probe.mu.Unlock()
	if time.Since(s.probe.at) >= cacheTTL {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), probeTime) // other callers get the result too
		defer cancel()
		s.probe.sealed, s.probe.at = s.sealed(ctx), time.Now()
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

// always answers every request with the same body.
func always(body map[string]any) operation {
	return func(*server, context.Context, *request) (*response, error) { return &response{body: body}, nil }
}

// none answers a request to list something of which the agent has none.
func none(*server, context.Context, *request) (*response, error) { return nil, errEmptyNotFound }
