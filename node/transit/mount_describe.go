package transit

// This file serves the endpoints that describe mounts. A mount is a path that serves the keys with a certain name
// prefix. A path that contains keys is an implicit mount, even if no client has mounted it. A Vault namespace is only a
// prefix of mount paths here.

import (
	"cmp"
	"context"
	"maps"
	"net/http"
	"path"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// maxScannedKeys limits the number of keys that are listed to discover paths that were never mounted explicitly.
const maxScannedKeys = 5000

// describe returns the mount's entry in the response to sys/mounts.
func (m mount) describe() map[string]any {
	id := hashOf(m.Prefix) // deterministic, so that all agents report the same accessor and UUID
	config := map[string]any{"default_lease_ttl": m.DefaultTTL, "max_lease_ttl": m.MaxTTL, "force_no_cache": m.NoCache}
	if m.Visibility != "" {
		config["listing_visibility"] = m.Visibility
	}
	options := map[string]string{}
	maps.Copy(options, m.Options)
	return map[string]any{
		"type": "transit", "description": m.Description, "config": config, "options": options,
		"key_prefix": m.Prefix + "/", "accessor": "transit_" + id[:8],
		"uuid":  id[:8] + "-" + id[8:12] + "-" + id[12:16] + "-" + id[16:20] + "-" + id[20:32],
		"local": m.Local, "seal_wrap": m.SealWrap, "external_entropy_access": m.Entropy, "plugin_version": "",
		"running_plugin_version": "v" + version, "running_sha256": "", "deprecation_status": "supported",
	}
}

// legacyResponse returns a response that repeats the entries of data at the top level, where older clients read them.
func legacyResponse(data map[string]any, warnings []string) *response {
	body := map[string]any{
		"request_id": "", "lease_id": "", "renewable": false, "lease_duration": 0,
		"data": data, "wrap_info": nil, "warnings": warnings, "auth": nil,
	}
	maps.Copy(body, data)
	return &response{body: body}
}

func readMount(s *server, ctx context.Context, q *request) (*response, error) {
	_, m, err := s.requestedMount(ctx, q)
	if err != nil {
		return nil, err
	}
	return legacyResponse(m.describe(), q.warnings), nil
}

// readTuning returns the settings of a mount. An unset TTL is reported as Vault's default.
func readTuning(s *server, ctx context.Context, q *request) (*response, error) {
	_, m, err := s.requestedMount(ctx, q)
	if err != nil {
		return nil, err
	}
	data := m.describe()["config"].(map[string]any)
	data["description"] = m.Description
	data["default_lease_ttl"] = cmp.Or(m.DefaultTTL, wholeSeconds(longestTTL))
	data["max_lease_ttl"] = cmp.Or(m.MaxTTL, wholeSeconds(longestTTL))
	if len(m.Options) > 0 {
		data["options"] = m.Options
	}
	return legacyResponse(data, q.warnings), nil
}

// visibleMounts describes the mounts in the request's namespace, indexed by relative path. It combines the implicit
// mounts with the known ones, which an agent has recorded or a node derives from the client's permitted prefixes.
func (s *server) visibleMounts(ctx context.Context, q *request) (map[string]any, error) {
	known, err := s.knownMounts()
	if err != nil {
		return nil, err
	}
	all, err := s.implicitMounts(ctx, q, known)
	if err != nil {
		return nil, err
	}
	maps.Copy(all, known)

	described := map[string]any{}
	for mountPath, m := range all {
		relativePath, inNamespace := strings.CutPrefix(mountPath, q.caller.namespace)
		// A path keeps its record after it is unmounted. checkNamespace hides the paths outside the namespace of the
		// caller's token, which can be narrower than the namespace of the request.
		if inNamespace && !m.Unmounted && q.caller.checkNamespace(mountPath) == nil {
			described[relativePath+"/"] = m.describe()
		}
	}
	return described, nil
}

// implicitMounts lists the keys in the request's namespace, and returns a mount for each key prefix that no known mount
// serves.
func (s *server) implicitMounts(ctx context.Context, q *request, known mounts) (mounts, error) {
	served := map[string]bool{}
	for _, m := range known {
		if !m.Unmounted {
			served[m.Prefix] = true
		}
	}

	implicit, scanned := mounts{}, 0
	for key, err := range s.custodian.Keys(ctx, q.caller.namespace) {
		if err != nil {
			err = s.explain(ctx, err, api.VerbList, q.caller.namespace)
			if isDenied(err) {
				break // a client that may not list keys is still shown the known mounts
			}
			return nil, err
		}
		scanned++
		if scanned > maxScannedKeys {
			q.warn("the list may be incomplete: only the first %d keys were searched for paths that are not "+
				"explicitly mounted; %s", maxScannedKeys, hints.For(cause.MountsIncomplete))
			break
		}
		if prefix := path.Dir(key.Name); prefix != "." && !served[prefix] && !isDeleted(key) {
			implicit[prefix] = mount{Prefix: prefix}
		}
	}
	return implicit, nil
}

func listMounts(s *server, ctx context.Context, q *request) (*response, error) {
	described, err := s.visibleMounts(ctx, q)
	return legacyResponse(described, q.warnings), err
}

func listMountsForUI(s *server, ctx context.Context, q *request) (*response, error) {
	described, err := s.visibleMounts(ctx, q)
	return &response{data: map[string]any{"secret": described, "auth": map[string]any{}}}, err
}

// maxMountDepth is the maximum number of path segments that mountOfPath considers. Each may cost a call to the cluster.
const maxMountDepth = 8

// mountOfPath describes the longest mount that is a prefix of the requested path.
func mountOfPath(s *server, ctx context.Context, q *request) (*response, error) {
	segments := splitPath(q.pathValue("{any}"))
	for n := min(len(segments), maxMountDepth); n > 0; n-- {
		candidate := strings.Join(segments[:n], "/")
		if q.caller.checkNamespace(q.caller.namespace+candidate) != nil {
			break // the path is outside the namespace of the caller's token, and so are all shorter ones
		}
		m, found, err := s.findMount(ctx, q.caller.namespace+candidate)
		if err != nil {
			return nil, err
		}
		if found {
			data := m.describe()
			data["path"] = candidate + "/"
			return &response{data: data}, nil
		}
	}
	return nil, refuse(http.StatusForbidden,
		"preflight capability check returned 403: no mount has the path %.140q; %s", q.pathValue("{any}"), onlyTransit)
}
