package transit

// In Vault, a mount is the path at which a secrets engine is enabled. Here a path serves the keys whose names begin
// with it, whether or not it was mounted.
//
// The server runs either in an agent, which is a client of the cluster, or at a node (s.host is then set). An agent
// records mounts locally for the clients that manage them. A node records none, and derives them from the key prefixes
// that the authenticated client, s.identity, may use.
//
// Unmounting deletes no keys, but clients expect a path to be empty when it is mounted again. A remounted path
// therefore maps to a new key prefix, PATH/mount-RANDOM. The record of an unmounted path is retained to detect this.

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"net/http"
	"regexp"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// maxMounts is the maximum number of paths that an agent records, including unmounted ones.
const maxMounts = 1000

// mount is the agent's record of a path that was mounted, tuned or unmounted.
// node/agent/DESIGN.md describes the fields.
type mount struct {
	Prefix    string `json:"prefix"` // the prefix of the mount's key names, without a trailing slash
	Unmounted bool   `json:"unmounted,omitempty"`
	mountSettings
}

// mounts maps paths, without a trailing slash, to their records.
type mounts map[string]mount

// resolveMount replaces the mount path in q.mount and q.keyName with the mount's key prefix. It returns an error if the
// path was unmounted or is outside the namespace of the caller's token.
func (s *server) resolveMount(q *request) error {
	if q.mount == "" {
		return nil
	}
	if err := q.caller.checkNamespace(q.mount); err != nil {
		return err
	}
	all, err := s.mounts.read()
	if err != nil {
		return err
	}
	m, known := all[q.mount]
	if !known {
		return nil // the path is its own key prefix
	}
	if m.Unmounted {
		return refuse(http.StatusNotFound, "no handler for this path: %s/ was unmounted at this agent. %s",
			q.mount, m.remountHint(q.mount))
	}
	if q.keyName != "" {
		q.keyName = m.Prefix + strings.TrimPrefix(q.keyName, q.mount)
		if !custodian.IsKeyName(q.keyName) {
			return invalid("key name %.160q is too long: the limit is 128 characters, including the mount's prefix",
				q.keyName)
		}
	}
	q.mount = m.Prefix
	return nil
}

// remountHint explains how to list the keys of an unmounted path, and how to serve them again.
func (m mount) remountHint(path string) string {
	return hints.For(cause.Unmounted, m.Prefix, path)
}

// mountPath validates and returns the mount path, including the namespace, of a request below sys/mounts.
func (q *request) mountPath() (string, error) {
	path := q.caller.namespace + q.pathValue("{any}") // a Vault namespace is only a prefix of mount paths here
	if first, _, _ := strings.Cut(path, "/"); first == "sys" || first == "auth" {
		return "", invalid("path %s/ is reserved: choose another", first)
	}
	return path, q.caller.checkNamespace(path)
}

// isValidPrefix reports whether a key below prefix can have a valid name, by testing a one-letter name.
func isValidPrefix(prefix string) bool { return custodian.IsKeyName(prefix + "/k") }

// hasKeys reports whether the cluster has, or had, a key below a prefix.
func (s *server) hasKeys(ctx context.Context, prefix string) (bool, error) {
	if !isValidPrefix(prefix) {
		return false, nil
	}
	for _, err := range s.custodian.Keys(ctx, prefix+"/") {
		if err != nil {
			return false, s.explain(ctx, err, api.VerbList, prefix+"/")
		}
		return true, nil
	}
	return false, nil
}

func isDenied(err error) bool { return err != nil && refusalOf(err).status == http.StatusForbidden }

// remountSuffix matches the part of a key prefix after the mount path. It is empty unless the path was remounted.
var remountSuffix = regexp.MustCompile(`^(/mount-[a-z2-7]{8})?$`)

// enableMount records a Transit mount. As in Vault, a path starts empty when it is remounted. The previous keys retain
// their names, so the new mount gets a random prefix, unless the option "prefix" selects one.
func enableMount(s *server, ctx context.Context, q *request) (*response, error) {
	path, err := q.mountPath()
	if err != nil {
		return nil, err
	}
	if !isValidPrefix(path) {
		return nil, invalid("invalid mount path %.140q: %s", path, keyNameRule)
	}
	settings, err := q.newMountSettings()
	if err != nil {
		return nil, err
	}
	requestedPrefix := strings.TrimSuffix(settings.Options["prefix"], "/")
	suffix, startsWithPath := strings.CutPrefix(requestedPrefix, path)
	belongsToPath := startsWithPath && remountSuffix.MatchString(suffix)
	if requestedPrefix != "" && !belongsToPath {
		return nil, invalid(
			"options.prefix: must be %[1]s, or a prefix %[1]s/mount-... from an earlier mount of this path", path)
	}

	m := mount{Prefix: cmp.Or(requestedPrefix, path), mountSettings: settings}
	var warnings []string
	err = s.mounts.update(ctx, func(all mounts) error {
		previous, known := all[path]
		if known && !previous.Unmounted {
			return invalid("path is already in use at %s/", path)
		}
		if known && requestedPrefix == "" {
			m.Prefix = path + "/mount-" + strings.ToLower(rand.Text()[:8])
			warnings = []string{fmt.Sprintf("%s/ was previously unmounted, so the new mount starts empty: "+
				"its keys are named %s/NAME in the cluster, and other agents serve them at that path. "+
				"The previous keys remain under %s/",
				path, m.Prefix, previous.Prefix)}
		}
		return all.put(path, m)
	})
	if err != nil {
		return nil, err
	}

	if requestedPrefix == "" && m.Prefix == path { // a first mount, which the client expects to be empty
		if found, _ := s.hasKeys(ctx, path); found { // the mount is already recorded, so ignore an error
			warnings = []string{"the cluster already has keys under " + path + "/, and this mount serves them: " +
				"for an empty mount, choose another path"}
		}
	}
	return &response{status: http.StatusNoContent, warnings: warnings}, nil
}

func (all mounts) put(path string, m mount) error {
	if _, known := all[path]; !known && len(all) >= maxMounts {
		return invalid("the agent has reached its limit of %d recorded mount paths: use this path without mounting it",
			maxMounts)
	}
	all[path] = m
	return nil
}

// disableMount stops serving a path at this agent. It changes nothing in the cluster. If the path is known never to
// have had a key, its record is simply deleted.
func disableMount(s *server, ctx context.Context, q *request) (*response, error) {
	path, err := q.mountPath()
	if err != nil {
		return nil, err
	}
	hasKeys, err := s.hasKeys(ctx, path)
	if err != nil && !isDenied(err) {
		return nil, err
	}
	listDenied := err != nil // a client may use keys that it cannot list

	var warnings []string
	err = s.mounts.update(ctx, func(all mounts) error {
		m := mount{Prefix: cmp.Or(all[path].Prefix, path), Unmounted: true}
		if !hasKeys && !listDenied {
			delete(all, path)
			return nil
		}
		warnings = []string{"this agent no longer serves " + path + "/, but other agents do. " + m.remountHint(path)}
		return all.put(path, m)
	})
	return &response{status: http.StatusNoContent, warnings: warnings}, err
}

// knownMounts returns the mounts that are known without listing keys. An agent reads its records, which include
// unmounted paths. A node derives the mounts from the client's permitted prefixes.
func (s *server) knownMounts() (mounts, error) {
	if s.host != nil {
		return s.identity.mounts(), nil
	}
	return s.mounts.read()
}

// findMount returns the mount at path. A path without a record counts as a mount if it has keys.
func (s *server) findMount(ctx context.Context, path string) (m mount, found bool, err error) {
	all, err := s.knownMounts()
	m, known := all[path]
	if known || err != nil {
		return m, known && !m.Unmounted, err
	}
	found, err = s.hasKeys(ctx, path)
	if isDenied(err) {
		err = nil // to a client that may not list its keys, the path is not a mount
	}
	return mount{Prefix: path}, found, err
}

// requestedMount returns the mount that a request below sys/mounts refers to. At a node, every path in which the client
// may have keys counts as a mount.
func (s *server) requestedMount(ctx context.Context, q *request) (path string, m mount, err error) {
	if path, err = q.mountPath(); err != nil {
		return path, m, err
	}
	m, found, err := s.findMount(ctx, path)
	if err != nil {
		return path, m, err
	}
	if !found && !s.identity.mayUseMount(path) {
		return path, m, noMountError(path)
	}
	return path, m, nil
}

// noMountError returns the message that Terraform's Vault provider matches to detect a removed mount.
func noMountError(path string) error { return invalid("No secret engine mount at %.140s/", path) }

// tuneMount updates the settings of a mount.
func tuneMount(s *server, ctx context.Context, q *request) (*response, error) {
	path, m, err := s.requestedMount(ctx, q)
	if err != nil {
		return nil, err
	}
	err = s.mounts.update(ctx, func(all mounts) error {
		if current, known := all[path]; known {
			m = current // a concurrent request may have changed the record
		}
		if m.Unmounted {
			return noMountError(path)
		}
		if err := m.tune(q, q.fields); err != nil {
			return err
		}
		if prefix := m.Options["prefix"]; prefix != "" && strings.TrimSuffix(prefix, "/") != m.Prefix {
			return invalid("options.prefix cannot be changed: unmount %s/, and mount it with that option", path)
		}
		return all.put(path, m)
	})
	return &response{status: http.StatusNoContent}, err
}
